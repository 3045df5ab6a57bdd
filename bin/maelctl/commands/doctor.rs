//! `maelctl doctor`: checks the cluster's infrastructure and prints remedies.

use std::collections::BTreeMap;

use maelstrom_admin::api::{CheckResult, Verdict};
use maelstrom_model::terminal::sanitized;

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  maelctl doctor
  maelctl doctor -o json | jq -r .verdict
";

pub(super) const AFTER_HELP: &str = "\
    The checks run on the nodes, and include the problems that `maelctl status` reports. Every check \
    that does not pass comes with a remedy. The exit code is 0 if all checks passed, 10 if a check \
    failed, and 11 if a check was inconclusive. This command requires the admin role.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// After a downgrade, delete a row of the cluster state that this node cannot read, by the name
    /// that `maelctl status` gives it
    #[arg(long, value_name = "ROW")]
    discard: Option<String>,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let Some(row) = args.discard else {
        return diagnose(context).await;
    };

    let prompt = format!("Delete {row} on all nodes? Upgrading this node would keep it.");
    context.require_confirmation(&prompt, args.confirm.yes)?;

    let response = context.client.discard(&row).await?;
    context.show(&response, &row, format!("discarded {row}"))
}

async fn diagnose(context: &Context) -> Result<(), Failure> {
    let diagnosis = context.client.doctor().await?;
    let name = |check: &CheckResult| format!("{}/{}", check.check, check.subject);
    let table = context
        .table(&diagnosis.checks, name)
        .column("CHECK", |check| &check.check)
        .column("SUBJECT", |check| &check.subject)
        .column("STATE", |check| &check.state)
        .column("DETAIL", |check| &check.detail);

    let mut remedies = BTreeMap::<_, Vec<_>>::new();
    for check in &diagnosis.checks {
        if let Some(remedy) = &check.remedy {
            remedies
                .entry((&check.check, remedy))
                .or_default()
                .push(name(check));
        }
    }

    let verdict = diagnosis.verdict.known().unwrap_or_default();
    let summary = match verdict {
        Verdict::Healthy => "All checks passed.",
        Verdict::Problems => "Some checks failed. Next steps:",
        Verdict::Unknown => "Some checks were inconclusive. Next steps:",
    };
    let mut lines = vec![format!("{table}\n\n{summary}")];
    for ((_, remedy), names) in remedies {
        lines.push(sanitized(&format!("  {}: {remedy}", names.join(", "))).into_owned());
    }
    context.show(&diagnosis, table.names.join("\n"), lines.join("\n"))?;
    super::status::exit_with(verdict)
}
