//! Keeps a second deployment of a Compose file, such as staging, off the volumes and queues of the first.
//!
//! Many projects need `--allow other-projects` for a network or a secret, so that does not show that
//! sharing data is intended.

use std::collections::BTreeSet;

use maelstrom_admin::api::ProjectSpec;
use maelstrom_compose::{AllowRule, Consent, Permission};

use crate::exit::Failure;

/// Fails if the project would begin to share a queue, or a volume that is not external, unless `--allow`
/// names it. `outside` is what the plan newly gets from outside the project.
pub(super) fn check(
    outside: &BTreeSet<Permission>,
    spec: &ProjectSpec,
    consent: &Consent,
) -> Result<(), Failure> {
    let mut problems = Vec::new();
    let mut rules = Vec::new();
    for Permission {
        component: project,
        kind,
        value,
    } in outside
    {
        // A volume with the project's own prefix was made for it, for example as a clone.
        let is_meant = |name: &str| {
            spec.external_volumes.contains(name) || name.starts_with(&format!("{project}_"))
        };
        let is_named = |rule: &AllowRule| matches!(rule, AllowRule::Exact(its, named) if its == kind && named == value);
        let Some((resource, owner)) = value.rsplit_once('@') else {
            continue;
        };
        let problem = match resource.split_once(':') {
            _ if consent.rules.iter().any(is_named) => continue,
            Some(("volume", name)) if !is_meant(name) => {
                format!("volume {name} belongs to project {owner}")
            }
            Some(("queue", name)) => format!("project {owner} also reads SQS queue {name}"),
            Some(_) | None => continue,
        };
        problems.push(problem);
        rules.push(format!("{kind}={value}"));
    }

    if problems.is_empty() {
        return Ok(());
    }
    let problem = format!("nothing was changed: {}", problems.join("; "));
    Err(Failure::other(problem).hint(format!(
        "give this project its own in an override file; to share on purpose, add `--allow {}`",
        rules.join(",")
    )))
}

#[cfg(test)]
mod tests {
    use maelstrom_compose::PermissionKind;

    use super::*;

    #[test]
    fn only_an_external_volume_or_an_exact_rule_shares_data() {
        let spec = ProjectSpec {
            external_volumes: ["common".to_owned()].into(),
            ..ProjectSpec::default()
        };
        for (value, rule, is_allowed) in [
            ("volume:data@shop", "all", false),
            ("volume:data@shop", "other-projects", false),
            ("volume:data@shop", "other-projects=volume:logs@shop", false),
            ("volume:data@shop", "other-projects=volume:data@shop", true),
            ("volume:common@shop", "other-projects", true),
            ("volume:staging_data@shop", "other-projects", true),
            ("queue:orders@shop", "other-projects", false),
            (
                "queue:orders@shop",
                "other-projects=queue:orders@shop",
                true,
            ),
            ("aws-credentials:orders", "other-projects", true),
            ("network:proxy@shop", "other-projects", true),
        ] {
            let permission = Permission {
                component: "staging".to_owned(),
                kind: PermissionKind::OtherProjects,
                value: value.to_owned(),
            };
            let consent = Consent {
                rules: vec![rule.parse().unwrap()],
                ..Consent::default()
            };
            let checked = check(&[permission].into(), &spec, &consent);
            assert_eq!(checked.is_ok(), is_allowed, "{value} with {rule}");
        }
    }
}
