//! Obtains and remembers consent to the permissions that a compose file requests.
//!
//! A deployed component is the record of its permissions on the nodes.

use std::collections::BTreeSet;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::ProjectPlan;
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{Consent, Permission, PermissionKind};
use maelstrom_model::{Component, Source};

use super::notes::Notes;
use crate::context::Context;
use crate::exit::Failure;

/// The permissions that only the cluster can tell, because they depend on what other projects own.
pub(super) fn outside(plan: &ProjectPlan) -> BTreeSet<Permission> {
    let permission = |value: &String| Permission {
        component: plan.name.clone(),
        kind: PermissionKind::OtherProjects,
        value: value.clone(),
    };
    plan.outside.iter().map(permission).collect()
}

async fn deployed_permissions(name: &str, context: &Context) -> Result<Vec<Permission>, Failure> {
    let mut doc = match context.client.component(name).await {
        // A component is outside a token's scope until it has joined the project.
        Err(ClientError::Api(error))
            if matches!(
                error.code.known(),
                Some(ErrorCode::NotFound | ErrorCode::Unauthorized)
            ) =>
        {
            return Ok(Vec::new());
        }
        view => view?.definition,
    };

    // The masked password does not parse.
    if let Some(fields) = doc.as_object_mut() {
        fields.remove("credentials");
    }
    let component = name
        .parse()
        .ok()
        .and_then(|name| Component::parse(&name, &doc).ok());

    let views = context.client.sources().await?.items;
    let sources: Vec<_> = views
        .iter()
        .filter_map(|view| Source::parse(&view.name.parse().ok()?, &view.definition).ok())
        .collect();
    Ok(component.map_or_else(Vec::new, |it| Permission::required_by(&it, &sources)))
}

/// Extends `consent` to all of `requested`, or fails. Returns whether a local permission was added,
/// in which case the project must be translated again.
pub(super) async fn obtain(
    requested: &BTreeSet<Permission>,
    consent: &mut Consent,
    context: &Context,
) -> Result<bool, Failure> {
    let mut missing: Vec<_> = requested
        .iter()
        .filter(|permission| !consent.covers(permission) && !is_optional(permission))
        .collect();

    // What a deployed component already has needs no new consent.
    for name in missing
        .iter()
        .map(|permission| &permission.component)
        .collect::<BTreeSet<_>>()
    {
        consent
            .granted
            .extend(deployed_permissions(name, context).await?);
    }
    missing.retain(|permission| !consent.covers(permission));
    if missing.is_empty() {
        return Ok(false);
    }

    for permission in &missing {
        context.print_status(&format!("requires consent: {permission}"));
    }
    if !context.is_interactive() || !context.confirm("Grant these permissions? [y/N] ")? {
        let distinct_kinds: BTreeSet<_> = missing
            .iter()
            .map(|permission| permission.kind.to_string())
            .collect();
        let kinds = distinct_kinds.into_iter().collect::<Vec<_>>().join(",");
        let hint =
            format!("nothing was changed; if you trust the Compose file, add `--allow {kinds}`");
        let problem = "the Compose file requests permissions that require your consent";
        return Err(Failure::other(problem).hint(hint));
    }

    consent.granted.extend(missing.iter().copied().cloned());
    Ok(missing.iter().any(|permission| permission.kind.is_local()))
}

/// Whether the project can be deployed without this permission.
fn is_optional(permission: &Permission) -> bool {
    permission.kind == PermissionKind::TcpPorts
}

/// Offers the optional permissions among `requested`, unless the current release has declined them.
/// Returns whether they were granted, in which case the project must be translated again.
pub(super) fn offer(
    requested: &BTreeSet<Permission>,
    consent: &mut Consent,
    may_ask: bool,
    notes: &mut Notes,
    context: &Context,
) -> Result<bool, Failure> {
    let mut offered = Vec::new();
    for permission in requested {
        if is_optional(permission)
            && !consent.covers(permission)
            && notes.print(
                &format!("note: to keep its port open, {permission}"),
                context,
            )
        {
            offered.push(permission.clone());
        }
    }

    let is_granted =
        may_ask && !offered.is_empty() && context.confirm("Keep these ports open? [y/N] ")?;
    if is_granted {
        consent.granted.extend(offered);
    }
    Ok(is_granted)
}
