//! Selects the variables and headers that the cluster encrypts: those whose value is not written in the
//! Compose file. A name does not tell whether its value is secret.

use std::collections::{BTreeMap, BTreeSet};

use super::ComposeFiles;
use super::preview::SHELL_VARIABLES;
use super::service::Service;
use super::yaml::Node;

impl Service<'_> {
    /// Call it after the environment has been read.
    pub(super) fn select_encrypted(&mut self, files: &ComposeFiles) {
        let services = files.root.get("services");
        let Some(written) = services.and_then(|all| all.child(self.name)) else {
            return;
        };

        let own = self.node.pairs_at("x-maelstrom.env").into_iter();
        let translated = self.doc["env"].as_object().into_iter().flatten();
        let variables = own
            .map(|(name, _)| name)
            .chain(translated.map(|(name, _)| name.clone()));
        let in_file = ["environment", "x-maelstrom.env"].map(|key| written.pairs_at(key));
        self.encrypted_env = filled_in(variables, in_file.concat(), files);

        let headers = schedule_headers(&self.node).into_iter();
        let headers = headers.map(|(name, _)| name);
        self.encrypted_headers = filled_in(headers, schedule_headers(written), files);
    }
}

/// Those of `names` whose value is not among the `written` ones, or has a variable filled in.
fn filled_in(
    names: impl Iterator<Item = String>,
    written: Vec<(String, Node)>,
    files: &ComposeFiles,
) -> BTreeSet<String> {
    let mut is_literal = BTreeMap::new();
    for (name, value) in written {
        let used = files.variables.referenced_in(&value);
        let is_public = |(name, _): &(String, &str)| SHELL_VARIABLES.contains(&name.as_str());
        *is_literal.entry(name).or_insert(true) &=
            value.text().is_some() && used.iter().all(is_public);
    }
    names
        .filter(|name| is_literal.get(name) != Some(&true))
        .collect()
}

/// The headers of all schedules of a service.
fn schedule_headers(service: &Node) -> Vec<(String, Node)> {
    let named = service.entries_at("x-maelstrom.sources").iter();
    named
        .map(|(_, source)| source)
        .chain(service.list("x-maelstrom.sources"))
        .chain(service.get("x-maelstrom"))
        .flat_map(|source| source.pairs_at("cron.headers"))
        .collect()
}
