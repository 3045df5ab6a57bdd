//! `maelctl cfg show`: one setting in full, except for the value of a secret.

use maelstrom_model::cfg::CfgName;

use super::{ScopeArgs, ls};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::DetailView;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cfg show LOG_LEVEL\n  maelctl cfg show LOG_LEVEL --component api -o json\n"
)]
pub(crate) struct Args {
    /// Name of the configuration value or secret
    #[arg(add = names::settings())]
    name: CfgName,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    if let Some(project) = args.scope.project(context) {
        return super::project::show(project, args.name.as_str(), context).await;
    }

    args.scope.expand(context).await?;
    let setting = context.client.setting(&args.scope.key(&args.name)).await?;
    let component = setting.component.as_deref().unwrap_or("(shared)");
    let updated = context.ago(&setting.updated_at);

    let mut details = DetailView::default();
    details
        .field("name", &setting.name)
        .field("component", component)
        .field("version", &setting.version)
        .field("updated", format!("{updated} ago"))
        .field("users", ls::users(&setting));
    if let Some(conflict) = &setting.conflict {
        let others = conflict.others.join("\n");
        details.conflict("value", &format!("Conflicting versions:\n{others}"));
    }
    details.field("value", ls::value(&setting));
    context.show(&setting, &setting.name, details)
}
