//! Translates a project's `update` setting, with which the cluster deploys newer images by itself.

use maelstrom_admin::api::{ProjectSpec, UpdatePolicy};
use maelstrom_model::schedule;

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::yaml::Node;

impl ComposeFiles {
    /// `top` has the top-level keys, and `spec` the translated services.
    pub(super) fn update_policy(
        &self,
        top: &Node,
        spec: &ProjectSpec,
        diagnostics: &Diagnostics,
    ) -> UpdatePolicy {
        let mut policy = UpdatePolicy {
            flag: self.update.clone(),
            ..UpdatePolicy::default()
        };
        let in_file = top
            .get("x-maelstrom.update")
            .filter(|_| self.update.is_none());
        let text = self
            .update
            .as_deref()
            .or_else(|| Some(in_file?.text().unwrap_or("a map or list")));
        // An empty variable leaves the default.
        let Some(text) = text.filter(|text| !["off", ""].contains(text)) else {
            return policy;
        };

        policy.schedule = schedule::parse(text).ok();
        if policy.schedule.is_none() {
            let problem = format!(
                "invalid update schedule ({text}); use `off`, or a cron schedule in UTC, such as `0 4 * * *` or `@daily`"
            );
            match in_file {
                Some(node) => diagnostics.error(node, problem),
                None => diagnostics.fail(problem),
            }
        }

        let pulls = spec
            .components
            .iter()
            .filter_map(|(name, it)| Some((name.clone(), it.pull?)));
        policy.follows = pulls.collect();
        policy
    }

    /// Whether the files set the project's update schedule.
    pub fn sets_update(&self) -> bool {
        self.root.get("x-maelstrom.update").is_some()
    }
}
