//! `maelctl cfg` and `maelctl secret` with `-p`: the variables and secret files that a project keeps.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{Checkout, CheckoutQuery, VersionPrecondition};
use maelstrom_base::text::Join as _;
use maelstrom_compose::{origin, set_variable, unset_variable};
use serde::Serialize;

use crate::commands::deploy::kept;
use crate::context::Context;
use crate::exit::{Exit, Failure};

/// A variable, without its value.
#[derive(Debug, Default, Serialize)]
struct VariableView {
    name: String,
    secret: bool,
    /// Its env files or secret file, or `shell`.
    from: BTreeSet<String>,
}

pub(super) async fn list(
    project: &str,
    secrets_only: bool,
    context: &Context,
) -> Result<(), Failure> {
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
    let items = by_name
        .into_values()
        .filter(|it| it.secret || !secrets_only);
    let list = maelstrom_admin::api::List::new(items.collect::<Vec<_>>());

    let table = context
        .table(&list.items, |it| &it.name)
        .column("NAME", |it| &it.name)
        .column(
            "VALUE",
            |it| if it.secret { "(secret)" } else { "(encrypted)" },
        )
        .column("FROM", |it| it.from.iter().join(", "));
    let empty = format!("none; set one with `maelctl secret put -p {project} NAME --file -`");
    context.list(&list, &table, &empty)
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

pub(super) async fn remove(names: &[String], context: &Context) -> Result<(), Failure> {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let unset = |kept: &mut Checkout| {
        let Some(name) = names.iter().find(|name| !unset_variable(kept, name)) else {
            return Ok(());
        };
        let problem = format!("the project has no variable {name}");
        Err(Failure::new(Exit::NotFound, problem)
            .hint("`maelctl cfg ls -p PROJECT` lists its variables"))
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
