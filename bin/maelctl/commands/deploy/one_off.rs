//! Adds a service that is not deployed, such as one of an inactive profile, to its project for
//! `maelctl run`. This is an ordinary release, so it needs the same consent and authorization.

use std::path::PathBuf;

use clap::Parser as _;
use maelstrom_admin::api::{ProjectSpec, ReleaseQuery, ReleaseState};
use maelstrom_compose::{AllowRule, OneOff};
use maelstrom_model::component::{ONE_OFF_LABEL, merge};
use serde_json::{Value, json};

use super::{DeployArgs, Images, LocalArtifacts, Notes, consent, release, request_plan, source};
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
pub(crate) struct LoadArgs {
    /// As in `maelctl deploy`, for a service that is not deployed
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// As in `maelctl deploy`, for a service that is not deployed
    #[arg(long, value_name = "KIND[=VALUE]", value_delimiter = ',')]
    allow: Vec<AllowRule>,
}

impl LoadArgs {
    pub(crate) fn is_empty(&self) -> bool {
        self.env_files.is_empty() && self.allow.is_empty()
    }
}

/// Returns the kind of the service, if [`define`] created this definition.
pub(crate) fn kind(definition: &Value) -> Option<&Value> {
    definition["labels"].get(ONE_OFF_LABEL)
}

/// Creates or updates `component` from the local files of the project `name`.
pub(crate) async fn define(
    name: &str,
    component: &str,
    load: &LoadArgs,
    context: &Context,
) -> Result<(), Failure> {
    let client = &context.client;
    let mut args = DeployArgs {
        env_files: load.env_files.clone(),
        allow: load.allow.clone(),
        ..DeployArgs::parse_from(["deploy"])
    };
    let Some(mut source) = source::select(&mut args, context)? else {
        return Ok(());
    };

    let deployed = client.project_spec(name).await?;
    let mut services = deployed.components.clone();
    services.retain(|_, spec| kind(&spec.definition).is_none());
    source.options.one_off = Some(OneOff {
        component: component.to_owned(),
        deployed: services.into_keys().collect(),
    });
    let (mut files, mut project) = args.load(&source, &mut Notes::default(), context).await?;

    let mut own = project
        .spec
        .components
        .remove(component)
        .unwrap_or_default();
    own.runs = false;
    make_idle(&mut own.definition);
    project
        .builds
        .retain(|image, _| own.definition["image"] == *image);

    // The release has the deployed project, with only this service added.
    project.spec = ProjectSpec {
        external_volumes: project.spec.external_volumes,
        ..deployed
    };
    project.spec.components.insert(component.to_owned(), own);
    let mut artifacts = LocalArtifacts::new(project, Images::Built, context).await?;

    let before = client.project(name).await?;
    artifacts.spec.inputs = before.inputs;
    let mut query = ReleaseQuery {
        dry_run: true,
        ..ReleaseQuery::default()
    };
    let plan = request_plan(name, &mut artifacts, &query, context).await?;
    let (own, others): (Vec<_>, Vec<_>) = plan
        .changes
        .iter()
        .partition(|change| change.name == component);

    if own.is_empty() {
        return Ok(());
    }
    if !matches!(
        before.state.known(),
        Some(ReleaseState::Done | ReleaseState::Failed)
    ) || others.iter().any(|change| change.kind != "volume")
    {
        let problem = format!("cannot add {component} while project {name} has pending changes");
        return Err(Failure::other(problem).hint("complete `maelctl deploy` first"));
    }

    context.warn_all(&plan.warnings);
    let outside = consent::outside(&plan);
    super::sharing::check(&outside, &artifacts.spec, &files.consent)?;
    consent::obtain(&outside, &mut files.consent, context).await?;
    artifacts.send(context).await?;

    artifacts.confirm(&plan);
    query.dry_run = false;
    query.base = Some(plan.base);
    let started = client.release(name, Some(&artifacts.spec), &query).await?;
    let id = started.release.unwrap_or_default();
    let view = release::follow(name, &id, &plan.changes, args.waiting.time, context).await?;
    if view.state == ReleaseState::Failed {
        return Err(Failure::other(release::problem(&view)));
    }
    context.print_status(&format!("release {} defined {component}", view.number));
    Ok(())
}

/// Turns a service into a job, the only kind that joins its project's networks without running.
fn make_idle(definition: &mut Value) {
    let patch = json!({
        "kind": "job",
        "labels": {ONE_OFF_LABEL: definition["kind"]},
        "instances": {"min": 0, "max": 1, "global": null},
        "port": null,
        "expose": null,
        "publish": null,
        "health": null,
        "restart_policy": null,
        "restart_limit": null,
    });
    merge(definition, &patch);
}
