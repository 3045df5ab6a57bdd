//! `maelctl cfg ls`: lists settings.

use maelstrom_admin::api::SettingView;

use super::ScopeArgs;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::{bytes, optional};

/// Maximum width of the value column without `-o wide`.
const VALUE_WIDTH: usize = 40;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl cfg ls\n  maelctl cfg ls --component api -o name\n")]
pub(crate) struct Args {
    #[command(flatten)]
    scope: ScopeArgs,
    #[arg(skip)]
    pub(super) secrets_only: bool,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    if let Some(project) = args.scope.project(context) {
        return super::project::list(project, args.secrets_only, context).await;
    }

    args.scope.expand(context).await?;
    let mut list = context.client.settings().await?;
    if let Some(component) = &args.scope.component {
        list.items
            .retain(|setting| setting.component.as_deref() == Some(component.as_str()));
    }
    let empty = if args.secrets_only {
        list.items.retain(|setting| setting.secret);
        "no secrets; create one with `maelctl secret put NAME --file PATH`"
    } else {
        "no settings; create one with `maelctl cfg put NAME=VALUE`"
    };

    let state = |setting: &SettingView| match setting.conflict {
        Some(_) => "conflict",
        None => "ok",
    };
    let table = context
        .table(&list.items, |setting| &setting.name)
        .column("NAME", |setting| &setting.name)
        .column("COMPONENT", |setting| optional(setting.component.as_ref()))
        .long("VALUE", VALUE_WIDTH, value)
        .column("USERS", users)
        .column("STATE", state)
        .wide("VERSION", |setting| &setting.version)
        .column("AGE", |setting| context.ago(&setting.updated_at));
    context.list(&list, &table, empty)
}

/// Returns the value, or a placeholder if it is withheld.
pub(super) fn value(setting: &SettingView) -> String {
    match (&setting.value, setting.size) {
        (Some(value), _) => value.clone(),
        (None, Some(size)) => format!("({})", bytes(size)),
        (None, None) => "(secret)".to_owned(),
    }
}

/// Lists the components and event sources that use a setting.
pub(super) fn users(setting: &SettingView) -> String {
    let sources = setting
        .sources
        .iter()
        .map(|name| format!("event source {name}"));
    setting
        .users
        .iter()
        .cloned()
        .chain(sources)
        .collect::<Vec<_>>()
        .join(", ")
}
