//! Encrypts the variables and headers that a project's spec selects: in the target of its release, and
//! wherever they are still stored in plain text.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_admin::api::{ApiError, ProjectSpec};
use maelstrom_base::id::ProjectName;
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::encrypted::{self, Holder, Selection};
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::encryption::encrypt_stored;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;

use super::ApiContext;

/// The values that a spec asks to encrypt. Invalid names are left to the validation of the spec.
pub(super) fn selection(spec: &ProjectSpec) -> Selection {
    let variables = spec.components.iter().filter_map(|(name, component)| {
        let holder = Holder::Component(name.parse().ok()?);
        Some((holder, component.encrypted_env.clone()))
    });
    let headers = spec.encrypted_headers.iter().filter_map(|(name, headers)| {
        let headers = headers.iter().map(|it| it.to_ascii_lowercase());
        Some((Holder::Source(name.parse().ok()?), headers.collect()))
    });
    variables.chain(headers).collect()
}

impl ApiContext {
    /// Encrypts the selected values in `target` and, unless this is a dry run, in what the project has
    /// stored. Returns whether any was stored in plain text.
    pub(super) async fn encrypt_values(
        &self,
        project: &ProjectName,
        selection: &Selection,
        target: &mut ProjectState,
        is_dry_run: bool,
    ) -> Result<bool, ApiError> {
        let older = self.older_nodes();
        let edit = || self.encryption_edit(project, selection);
        let outcome = edit().check(&self.catalog.read(), Clock::wall())?;
        // A node that is away may return with an older version, and could then start nothing.
        let is_complete =
            self.cluster.down_nodes().is_empty() && self.cluster.stopped_nodes().is_empty();
        let has_plaintext = is_complete && older.is_empty() && !outcome.writes.is_empty();
        if has_plaintext && !is_dry_run {
            self.may_release(&ReleaseOwner::Project(project.clone()), target)?;
            self.edit(edit()).await?;
        }

        let mut needs_upgrade = target.definitions().any(|new| self.gains_permissions(&new));
        let none = BTreeSet::new();
        for (holder, doc) in target.documents_mut() {
            let names = selection.get(&holder).unwrap_or(&none);
            let values = encrypted::values_mut(doc);
            needs_upgrade |= self.catalog.store_values(&holder, values, names)?;
        }

        if needs_upgrade && !older.is_empty() {
            let message = format!(
                "nothing was changed: the release has encrypted variables or private secret files, which the older version on {} cannot use",
                older.join(", ")
            );
            return Err(ApiError::conflict(message)
                .hint("finish the upgrade with `maelctl cluster upgrade`, and deploy again"));
        }
        Ok(has_plaintext)
    }

    fn encryption_edit(&self, project: &ProjectName, selection: &Selection) -> Edit {
        let catalog = Arc::clone(&self.catalog);
        encrypt_stored(
            project.clone(),
            selection.clone(),
            move |holder, name, value| catalog.encrypt_value(holder, name, value),
        )
    }

    /// Whether a definition gives a file an owner or mode that it does not have yet.
    fn gains_permissions(&self, new: &Component) -> bool {
        let old = self.catalog.definition(&new.name);
        let mut private = new.cfg.iter().filter(|it| it.permissions.is_some());
        private.any(|it| old.as_ref().is_none_or(|old| !old.cfg.contains(it)))
    }

    /// The names of the nodes that know neither encrypted values nor file permissions.
    fn older_nodes(&self) -> Vec<String> {
        let status = self.view.status();
        let older = status.nodes.values().filter(|node| !node.decrypts_values);
        older.map(|node| node.name.clone()).collect()
    }
}
