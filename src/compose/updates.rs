//! Translates a project's `update` setting, with which the cluster deploys newer images by itself.

use maelstrom_admin::api::{ProjectSpec, UpdatePolicy};
use maelstrom_model::schedule;

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::setting::Setting;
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
        let setting = Setting::find(self.update.as_deref(), top, "update");
        let Some(setting) = setting.filter(|it| it.text != "off") else {
            return policy;
        };

        policy.schedule = schedule::parse(setting.text).ok();
        if policy.schedule.is_none() {
            let valid = "`off`, or a cron schedule in UTC, such as `0 4 * * *` or `@daily`";
            setting.refuse("update schedule", valid, diagnostics);
        }

        let pulls = spec
            .components
            .iter()
            .filter_map(|(name, it)| Some((name.clone(), it.pull?)));
        policy.follows = pulls.collect();
        policy
    }
}
