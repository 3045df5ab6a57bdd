//! Builds the target state of a release: from a project spec, which it validates while pinning images
//! and encrypting secrets, or from the release that a rollback restores.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::try_join_all;
use maelstrom_admin::api::{ApiError, ComponentSpec, ErrorCode, ProjectSpec};
use maelstrom_base::id::{ComponentName, ProjectName, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_catalog::image_digest::{UnresolvedDigest, pin};
use maelstrom_deploy::release::{Project, Release, Stage};
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component::{Kind, merge};
use maelstrom_model::failover::LEASE_RANGE;
use maelstrom_model::{Component, Source, schedule};
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectState, ReleaseSide, SettingRow};
use maelstrom_registry::rows::settings::{Setting, SettingRows};
use maelstrom_registry::rows::{Definitions, Rows as _};
use serde_json::{Value, json};

use crate::context::Context;

fn parsed<T: FromStr<Err: Display>>(what: &str, text: &str) -> Result<T, ApiError> {
    let invalid = |error| ApiError::invalid(format!("{what}: {text:.80} {error}"));
    text.parse().map_err(invalid)
}

/// Validates a spec. Also returns the images that no registry has resolved, each with its registry's error
/// unless that lacks the tag. One that keeps its registry's last digest gets a warning instead.
///
/// The caller authorizes each component: `may_run` an existing one before its image is resolved, and
/// `complete` the parsed definition.
pub(crate) async fn check_spec(
    context: &Context,
    project: &ProjectName,
    spec: ProjectSpec,
    warnings: &mut Vec<String>,
    may_run: &impl Fn(&ComponentName) -> Result<(), ApiError>,
    complete: &impl Fn(&mut Component) -> Result<(), ApiError>,
) -> Result<(ProjectState, BTreeMap<String, Option<String>>), ApiError> {
    if !(1..=ProjectSpec::COMPONENTS_MAX).contains(&spec.components.len()) {
        let count = spec.components.len();
        return Err(ApiError::invalid(format!(
            "project {project} has {count} components; a project must have 1 to {}",
            ProjectSpec::COMPONENTS_MAX
        )));
    }

    let checked = spec.components.into_iter().map(async |(name, spec)| {
        let name: ComponentName = parsed("components", &name)?;
        let checked = check_component(context, &name, spec, may_run, complete).await?;
        Ok::<_, ApiError>((checked, name))
    });
    let mut content = ProjectState::default();
    let mut unresolved = BTreeMap::new();
    for ((wanted, unpinned), name) in try_join_all(checked).await? {
        match unpinned {
            Some(unpinned) if unpinned.is_kept => warnings.push(unpinned.note),
            Some(unpinned) => {
                let image = wanted.doc["image"].as_str().unwrap_or_default();
                unresolved.insert(image.to_owned(), unpinned.outage);
            }
            None => {}
        }
        content.components.insert(name, wanted);
    }

    let all = content.components.values();
    let mut dependencies = all.flat_map(|wanted| wanted.depends_on.keys());
    if let Some(other) = dependencies.find(|name| !content.components.contains_key(*name)) {
        return Err(ApiError::invalid(format!(
            "`depends_on` refers to {other}, which is not a component of the project"
        )));
    }

    for (name, doc) in spec.sources {
        let name: SourceName = parsed("sources", &name)?;
        let source = Source::parse(&name, &doc)
            .map_err(|invalid| ApiError::fields(&format!("source {name}"), invalid))?;
        let wanted = content.components.get(&source.component);
        if wanted.is_none_or(|wanted| wanted.doc.get("kind").is_some_and(|kind| kind == "worker")) {
            return Err(ApiError::invalid(format!(
                "event source {name}: invalid target: {} must be a service, job or function in this project",
                source.component
            )));
        }
        content.sources.insert(name, source.to_doc());
    }

    content.seeds = content
        .mounts()
        .filter_map(|mount| Some((mount.source, mount.seed?)))
        .collect();
    content.optional_sources = spec.optional_sources;
    content.host = spec.host;
    content.hosts = spec.hosts;
    content.unrouted_ports = spec.unrouted_ports;
    content.idle = spec.idle;

    if spec.preview_ttl_seconds.is_none() {
        content.failover = spec.failover;
        content.update = spec.update;
        content.failover_lease = spec.failover_seconds.map(Duration::from_secs);
    }
    if content
        .failover_lease
        .is_some_and(|it| !LEASE_RANGE.contains(&it))
    {
        return Err(ApiError::invalid(
            "failover_seconds: must be from 60 to 3600",
        ));
    }

    if let Some(Err(error)) = content.update.schedule.as_deref().map(schedule::read) {
        return Err(ApiError::invalid(format!("update.schedule: {error}")));
    }

    content.architecture = spec.architecture;
    content.inputs = spec.inputs;
    content.notes = spec.notes;
    content.policies = spec.snapshot_policies;
    content.external_volumes = spec.external_volumes;
    for name in &spec.volumes_from {
        content.volumes_from.insert(parsed("volumes_from", name)?);
    }
    Ok((content, unresolved))
}

/// Validates one component. Also returns why no registry resolved its image.
async fn check_component(
    context: &Context,
    name: &ComponentName,
    spec: ComponentSpec,
    may_run: &impl Fn(&ComponentName) -> Result<(), ApiError>,
    complete: &impl Fn(&mut Component) -> Result<(), ApiError>,
) -> Result<(DesiredComponent, Option<UnresolvedDigest>), ApiError> {
    // Authorize before the stored password is sent to an image registry.
    if context.catalog.read().component(name).is_some() {
        may_run(name)?;
    }

    let mut doc = spec.definition;
    if let Some(before) = context.catalog.read().component(name) {
        before.value.unmask(&mut doc);
        before.value.lend_credentials(&mut doc);
        keep_restart_label(&before.value, &mut doc);
    }

    let is_pulled = spec.pull == Some(true);
    let (doc, unpinned) = match doc.get("pinned") {
        Some(_) => (doc, None),
        None => pin(&context.runtime, &context.catalog, name, doc, is_pulled).await,
    };
    if let Some(unpinned) = unpinned.as_ref().filter(|it| is_pulled && it.was_pulled) {
        let image = doc["image"].as_str().unwrap_or_default();
        let reason = unpinned
            .outage
            .as_deref()
            .unwrap_or("its registry no longer has the tag");
        let message = format!("nothing was changed: cannot pull image {image}: {reason}");
        return Err(ApiError::new(ErrorCode::Conflict, message).hint(
            "to keep the deployed image, deploy without `--pull` and `pull_policy: always`",
        ));
    }

    let mut component = Component::parse(name, &doc)
        .map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;

    complete(&mut component)?;
    if spec.runs && component.kind != Kind::Job {
        return Err(ApiError::invalid(format!(
            "the `runs` field is set, but component {name} is not a job"
        )));
    }

    let mut wanted = DesiredComponent {
        restarted: Wall::default(),
        service: spec.service,
        doc: component.to_doc_with_kind(),
        depends_on: spec
            .depends_on
            .into_iter()
            .map(|(name, entry)| Ok((parsed("depends_on", &name)?, entry)))
            .collect::<Result<_, ApiError>>()?,
        runs: spec.runs,
        udp: spec.udp,
        settings: BTreeMap::new(),
    };

    for (setting, value) in spec.secrets {
        let key = CfgKey {
            component: Some(name.clone()),
            name: parsed("secrets", &setting)?,
        };
        wanted
            .settings
            .insert(setting, secret_row(&context.catalog, &key, value)?);
    }
    Ok((wanted, unpinned))
}

/// Builds a secret's row. Reuses the current row if the value is unchanged, to avoid replacing
/// instances.
fn secret_row(
    catalog: &Catalog,
    key: &CfgKey,
    value: Option<String>,
) -> Result<SettingRow, ApiError> {
    let current = catalog
        .read()
        .settings
        .get(key)
        .and_then(Setting::row)
        .cloned();
    let Some(value) = value else {
        let missing = || {
            let hint = format!(
                "set the secret with `maelctl cfg put {} --secret --file -`",
                key.flags()
            );
            ApiError::invalid(format!(
                "{key} has no value: the project does not provide one, and none is stored in the cluster"
            ))
            .hint(hint)
        };
        return current.as_ref().map(SettingRow::from).ok_or_else(missing);
    };

    let value = BASE64_STANDARD
        .decode(value)
        .map_err(|_| ApiError::invalid(format!("secrets: {key} is not valid base64")))?;
    let row_key = SettingRows::key(&key.row_name())?;
    let is_same = |row: &_| catalog.cluster_key.decrypt(&row_key, row).as_ref() == Ok(&value);
    match current.filter(is_same) {
        Some(row) => Ok((&row).into()),
        None => Ok((&catalog.setting_row(key, &value, true)?.0).into()),
    }
}

/// Replaces the secrets in the target of a rollback with their current values, because an old one
/// may have leaked or been revoked. Returns the names of those that differed.
pub(crate) fn keep_current_secrets(
    definitions: &Definitions,
    target: &mut ProjectState,
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for (component, wanted) in &mut target.components {
        for (name, row) in &mut wanted.settings {
            let Some(key) = CfgKey::from_row_name(&format!("{component}/{name}")) else {
                continue;
            };
            let secret = definitions
                .settings
                .get(&key)
                .filter(|setting| setting.is_secret());
            let current = secret.and_then(Setting::row).map(SettingRow::from);
            if let Some(current) = current.filter(|current| current != row) {
                *row = current;
                kept.insert(name.clone());
            }
        }
    }
    kept
}

/// Versions up to d7917fb2 stored a restart as a label. Dropping it would replace the instances, and run
/// their migrations again.
pub(crate) fn keep_restart_label(current: &Component, doc: &mut Value) {
    const LABEL: &str = "restarted-at";
    if let Some(time) = current
        .labels
        .get(LABEL)
        .filter(|it| Wall::parse(it).is_some())
    {
        merge(doc, &json!({"labels": {LABEL: time}}));
    }
}

/// The number of the release that an undo restores, and its state.
///
/// # Errors
/// There is no such release. Or `to` is not given, and the latest change has already been rolled back:
/// the caller probably means that one, and not the good release before it.
pub(crate) fn undo_target(
    definitions: &Definitions,
    owner: &ReleaseOwner,
    project: &Project,
    to: Option<u32>,
) -> Result<(u32, ProjectState), ApiError> {
    let name = owner.as_str();
    let content = |release: &Release, side| {
        definitions
            .releases
            .get(owner, release.id, side)
            .map(|content| ProjectState::clone(content))
    };

    let numbered = |number: u32| {
        let release = project.succeeded().find(|it| it.number == number)?;
        // The implied first release of a component has no previous state.
        let before = content(release, ReleaseSide::Before)
            .or_else(|| release.parent.is_none().then(ProjectState::default))?;
        let target = content(release, ReleaseSide::Target)?;
        Some((number, target.applied_to(before)))
    };
    let previous = || {
        let origin = project.origin()?;
        let mut before = content(origin, ReleaseSide::Before)?;
        let parent = project
            .releases()
            .find(|release| Some(release.number) == origin.parent)
            .and_then(|release| content(release, ReleaseSide::Target))
            .unwrap_or_default();
        before.seeds = parent.seeds;
        // The state of that time includes pauses and protections, which are not the file's.
        before.sources.extend(parent.sources);
        Some((origin.parent?, before))
    };

    if let Some(number) = to {
        // A series of failures can push the previous release out of the history.
        let found = numbered(number).or_else(|| previous().filter(|(it, _)| *it == number));
        return found.ok_or_else(|| {
            let message =
                format!("release {number} of {name} did not succeed, or is no longer kept");
            let hint = format!("`maelctl project show {name}` lists its releases");
            ApiError::new(ErrorCode::NotFound, message).hint(hint)
        });
    }

    // A halted release is reverted by going back to the last one that succeeded.
    let halted = project.halted().and_then(|release| release.parent);
    let found = halted.map_or_else(previous, numbered);
    match (found, rolled_back_change(definitions, project)) {
        (Some(found), None) => Ok(found),
        // Repeating a rollback that has failed undoes nothing else.
        (Some(found), Some(_))
            if project.release.undo_to == Some(found.0) && has_failed(project) =>
        {
            Ok(found)
        }
        (Some((number, _)), Some(change)) => {
            let message =
                format!("nothing was changed: {change} failed and was already rolled back");
            Err(ApiError::new(ErrorCode::Conflict, message).hint(format!(
                "to also undo the release that runs now, run `maelctl rollback {name} --to {number}`"
            )))
        }
        (None, change) => {
            let mut message = format!("{name} has no earlier release to roll back to");
            if let Some(change) = change {
                message += &format!(": {change} failed and was already rolled back");
            }
            Err(ApiError::new(ErrorCode::NotFound, message).hint("deploy a corrected definition"))
        }
    }
}

/// Names the latest change to a project or to one of its services, if it has been rolled back.
fn rolled_back_change(definitions: &Definitions, project: &Project) -> Option<String> {
    let services = project.members.components.iter().filter_map(|name| {
        let owner = ReleaseOwner::Component(name.clone());
        Some((name, definitions.projects.of(&owner)?))
    });
    let later = services.filter(|(_, row)| row.release.began > project.release.began);

    match later.max_by_key(|(_, row)| row.release.began) {
        Some((name, row)) if has_failed(row) => Some(format!("the last change of {name}")),
        Some(_) | None => {
            has_failed(project).then(|| format!("release {}", project.release.number))
        }
    }
}

/// Whether the latest release has failed and was rolled back.
fn has_failed(project: &Project) -> bool {
    matches!(project.release.stage, Stage::Failed(_))
}
