//! `maelctl cfg` and `maelctl secret` with `-p`: the variables and secret files that a project keeps.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{Checkout, CheckoutQuery, VersionPrecondition};
use maelstrom_base::text::Join as _;
use maelstrom_compose::{origin, set_variable, unset_variable};
use serde::Serialize;

use crate::commands::deploy::kept;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::output::DetailView;

/// A variable, without its value.
#[derive(Debug, Default, Serialize)]
struct VariableView {
    name: String,
    secret: bool,
    /// Its env files or secret file, or `shell`.
    from: BTreeSet<String>,
}

impl VariableView {
    fn value(&self) -> &'static str {
        if self.secret {
            "(secret)"
        } else {
            "(encrypted)"
        }
    }
}

async fn variables(project: &str, context: &Context) -> Result<Vec<VariableView>, Failure> {
    let kept = context
        .client
        .checkout(project, &CheckoutQuery::default())
        .await?;
    if kept.files.is_empty() && kept.variables.is_empty() {
        return Err(kept::no_files(project));
    }

    let mut by_name = BTreeMap::<_, VariableView>::new();
    for variable in kept.variables.iter().filter(|it| !it.inherited) {
        let view = by_name.entry(&variable.name).or_default();
        view.name.clone_from(&variable.name);
        view.secret |= variable.secret;
        view.from.insert(origin(variable).to_owned());
    }
    Ok(by_name.into_values().collect())
}

pub(super) async fn list(
    project: &str,
    secrets_only: bool,
    context: &Context,
) -> Result<(), Failure> {
    let mut items = variables(project, context).await?;
    items.retain(|it| it.secret || !secrets_only);
    let list = maelstrom_admin::api::List::new(items);

    let table = context
        .table(&list.items, |it| &it.name)
        .column("NAME", |it| &it.name)
        .column("VALUE", VariableView::value)
        .column("FROM", |it| it.from.iter().join(", "));
    let empty = format!("none; set one with `maelctl secret put -p {project} NAME --file -`");
    context.list(&list, &table, &empty)
}

pub(super) async fn show(project: &str, name: &str, context: &Context) -> Result<(), Failure> {
    let all = variables(project, context).await?;
    let found = all.iter().find(|it| it.name == name);
    let variable = found.ok_or_else(|| not_found(project, name))?;

    let mut details = DetailView::default();
    details
        .field("name", name)
        .field("project", project)
        .field("from", variable.from.iter().join(", "))
        .field("value", variable.value());
    context.show(variable, name, details)
}

fn not_found(project: &str, name: &str) -> Failure {
    let problem = format!("project {project} has no variable {name}");
    Failure::new(Exit::NotFound, problem)
        .hint(format!("`maelctl cfg ls -p {project}` lists its variables"))
}

pub(super) async fn put(
    values: Vec<(String, Vec<u8>)>,
    is_secret: bool,
    dry_run: bool,
    context: &Context,
) -> Result<(), Failure> {
    let names: Vec<_> = values.iter().map(|(name, _)| name.as_str()).collect();
    let set = |kept: &mut Checkout| {
        let mut all = values.iter();
        all.try_for_each(|(name, value)| set_variable(kept, name, value, is_secret))
            .map_err(|error| Failure::usage(error.to_string()))
    };
    kept::release(&names, dry_run, context, set).await?;

    if !dry_run {
        context.print_status(&format!("stored {}", names.join(", ")));
    }
    Ok(())
}

pub(super) async fn remove(
    project: &str,
    names: &[String],
    context: &Context,
) -> Result<(), Failure> {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let unset = |kept: &mut Checkout| {
        let unknown = names.iter().find(|name| !unset_variable(kept, name));
        unknown.map_or(Ok(()), |name| Err(not_found(project, name)))
    };
    kept::release(&names, false, context, unset).await
}

/// A project's variables have no versions of their own.
pub(super) fn refuse_precondition(expected: &VersionPrecondition) -> Result<(), Failure> {
    match expected {
        VersionPrecondition::Any => Ok(()),
        VersionPrecondition::Absent | VersionPrecondition::Version(_) => Err(Failure::usage(
            "--if-version and --if-absent do not apply to the variables of a project",
        )),
    }
}
