//! `maelctl alert`: manages alert receivers. Never prints a URL, even in errors.

use std::str::FromStr;
use std::time::Duration;

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use maelstrom_admin::api::{AlertSpec, AlertView, ErrorCode, VersionPrecondition};
use maelstrom_admin::client::ClientError;
use maelstrom_base::id::AlertName;
use maelstrom_base::text::Join;
use maelstrom_model::alert::{AlertFormat, ProblemKind};
use strum::VariantArray;

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::output::{age, optional};
use crate::{cli, input, names};

const PUT_EXAMPLES: &str = "\
Examples:
  maelctl alert put https://ntfy.sh/my-secret-topic
  maelctl alert put backups mailto:me@example.com --on failed-run,missing-run
  maelctl alert put http://alertmanager.internal:9093 --format alertmanager
  maelctl alert put https://hc-ping.com/UUID --format heartbeat
  pass show slack-webhook | maelctl alert put team -
";

const PUT_AFTER_HELP: &str = "\
    The cluster sends one notification when a problem starts and another when the problem is \
    resolved. The `heartbeat` format acts as a dead man's switch: the cluster calls the URL every \
    minute while no alert condition is firing, so an external service can detect a total outage. \
    Alert URLs are stored encrypted and are never displayed.";

/// Maximum bytes read for a URL. The node enforces the exact limit.
const INPUT_MAX: usize = 64 * 1024;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl alert put https://ntfy.sh/my-secret-topic\n  maelctl alert test ntfy\n  maelctl alert ls\n",
    disable_help_subcommand = true
)]
pub(crate) enum AlertCommand {
    /// Create or replace an alert, which sends notifications about cluster problems to a URL or
    /// email address
    Put(PutArgs),
    /// List alerts, with the most recent notification and delivery error of each
    #[command(before_help = "Examples:\n  maelctl alert ls\n  maelctl alert ls -o wide\n")]
    Ls,
    /// Remove alerts
    #[command(before_help = "Examples:\n  maelctl alert rm slack\n")]
    Rm {
        #[command(flatten)]
        alerts: AlertNames,
        #[command(flatten)]
        confirm: Confirmation,
    },
    /// Send a test notification and report whether it was delivered
    #[command(before_help = "Examples:\n  maelctl alert test slack\n")]
    Test(AlertNames),
}

#[derive(Debug, clap::Args)]
#[command(before_help = PUT_EXAMPLES, after_help = PUT_AFTER_HELP, allow_missing_positional = true)]
pub(crate) struct PutArgs {
    /// Name of the alert [default: the notification format, such as slack]
    #[arg(add = names::alerts())]
    name: Option<String>,
    /// Receiver URL (`https://...`, `http://...` or `mailto:ADDRESS`), or `-` to read the URL from
    /// stdin
    url: String,
    /// Comma-separated alert conditions that trigger a notification [default: all]
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = one_of::<ProblemKind>())]
    on: Vec<ProblemKind>,
    /// Notification format [default: detected from the URL, otherwise webhook]
    #[arg(long, value_parser = one_of::<AlertFormat>())]
    format: Option<AlertFormat>,
    /// Time window for grouping firing alerts into one notification [default: 10s]
    #[arg(long = "group-wait", value_name = "DURATION", value_parser = cli::duration)]
    wait: Option<Duration>,
    /// How long to wait after an alert condition clears, in case it recurs, before sending the
    /// resolved notification [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = cli::duration)]
    quiet: Option<Duration>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AlertNames {
    /// Names of the alerts
    #[arg(required = true, value_name = "NAME", add = names::alerts())]
    names: Vec<AlertName>,
}

pub(crate) async fn run(command: AlertCommand, context: &Context) -> Result<(), Failure> {
    match command {
        AlertCommand::Put(args) => put(args, context).await,
        AlertCommand::Ls => ls(context).await,
        AlertCommand::Rm { alerts, confirm } => {
            context.confirm_removal("alert", &alerts.names, confirm.yes)?;
            let remove = async |name: &AlertName| {
                let removed = context.client.delete_alert(name.as_str()).await?;
                context.show(&removed, name, format!("alert {name} removed"))
            };
            context.each(&alerts.names, remove).await
        }
        AlertCommand::Test(AlertNames { names }) => {
            let test = async |name: &AlertName| {
                let tested = context.client.test_alert(name.as_str()).await?;
                let text = format!(
                    "alert {name}: node {} delivered a test notification",
                    tested.node
                );
                context.show(&tested, name, text)
            };
            context.each(&names, test).await
        }
    }
}

async fn put(args: PutArgs, context: &Context) -> Result<(), Failure> {
    let url = match &*args.url {
        "-" => input::read_text("-", INPUT_MAX)?.trim().to_owned(),
        _ => args.url,
    };
    let format = args.format.unwrap_or_else(|| AlertFormat::of(&url));

    // An unnamed receiver must not overwrite an existing one.
    let (name, expect) = match args.name {
        Some(name) => (name, VersionPrecondition::Any),
        None => (format.to_string(), VersionPrecondition::Absent),
    };
    // Validate the name here instead of in clap, whose error message would echo a secret URL passed
    // in place of the name.
    cli::name(&name).map_err(|problem| {
        Failure::usage(format!("the alert name {problem}"))
            .hint("specify the alert name before the URL: `maelctl alert put NAME URL`")
    })?;

    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let spec = AlertSpec {
        url,
        format: Some(format),
        on: args.on,
        wait_ms: args.wait.map(millis),
        quiet_ms: args.quiet.map(millis),
    };
    let response = context.client.put_alert(&name, &spec, &expect).await;

    if matches!(&response, Err(ClientError::Api(error)) if error.code == ErrorCode::Conflict) {
        return Err(
            Failure::new(Exit::Conflict, format!("alert {name} already exists")).hint(format!(
                "run `maelctl alert put {name} URL` to replace the existing alert, or choose another name"
            )),
        );
    }

    let response = response.map(|mut response| {
        response.notes.push(format!(
            "using the `{format}` format; run `maelctl alert test {name}` to send a test notification"
        ));
        response
    });
    context.put("alert", response, false)
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let list = context.client.alerts().await?;
    let ago = |at: &String| format!("{} ago", context.ago(at));
    let error = |alert: &AlertView| {
        let failed = alert.error.as_ref().zip(alert.failed_at.as_ref());
        optional(failed.map(|(error, at)| format!("{}: {error}", ago(at))))
    };

    let table = context
        .table(&list.items, |alert| &alert.name)
        .column("NAME", |alert| &alert.name)
        .column("FORMAT", |alert| &alert.format)
        .column("CONDITIONS", kinds)
        .column("STATE", state)
        .column("FIRING", |alert| alert.open.len())
        .column("PENDING", |alert| alert.pending)
        .column("DELIVERED", |alert| {
            optional(alert.delivered_at.as_ref().map(ago))
        })
        .wide("NODE", |alert| &alert.node)
        .wide("WAIT", |alert| age(alert.wait_ms))
        .wide("QUIET", |alert| age(alert.quiet_ms))
        .long("ERROR", 70, error);
    let empty = if list.items.is_empty() && context.client.overview().await?.scoped {
        "this token is limited to some projects, and cannot see the alerts of the cluster"
    } else {
        "no alerts; create one with `maelctl alert put URL`"
    };
    context.list(&list, &table, empty)
}

fn state(view: &AlertView) -> &'static str {
    match (&view.error, &view.delivered_at) {
        (Some(_), _) => "failing",
        (None, Some(_)) => "ok",
        (None, None) => "idle",
    }
}

fn kinds(view: &AlertView) -> String {
    if view.on.len() == ProblemKind::VARIANTS.len() {
        "all".to_owned()
    } else {
        view.on.iter().join(",")
    }
}

/// Value parser for a fixed list of names, which also appear in help and completions.
fn one_of<T>() -> impl TypedValueParser<Value = T>
where
    T: VariantArray + ToString + FromStr<Err = strum::ParseError> + Clone + Send + Sync,
{
    PossibleValuesParser::new(T::VARIANTS.iter().map(T::to_string))
        .try_map(|text| text.parse::<T>())
}
