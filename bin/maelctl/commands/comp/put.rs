//! `maelctl comp put`: creates or replaces a component.
//!
//! Converts flags into the document for the API; the node checks the values.

use std::io::Read as _;
use std::time::Duration;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{PutQuery, PutResponse, RolloutView, VersionPrecondition};
use maelstrom_admin::client::{ClientError, DefinitionKind};
use serde_json::Value;

use crate::cli;
use crate::commands::comp::flags::FieldFlags;
use crate::commands::deploy::upload_local_image;
use crate::context::Context;
use crate::document::{Document, PutFlags, is_merged_list};
use crate::exit::Failure;
use crate::interrupt;
use crate::names;
use crate::output::Format;
use crate::release::with_restore_advice;
use crate::targets;
use crate::wait::WaitOptions;
use crate::wait::services::{Awaited, Goal, Wait, has_failed};

const EXAMPLES: &str = "\
Examples:
  maelctl comp put hello --image nginx:1 --port 80
  maelctl comp put hello --command '/usr/local/bin/hello --fast' --min 1 --env LEVEL=info
  maelctl comp put backup --kind job --command '/usr/local/bin/backup --all'
  maelctl comp put orders --kind function --image orders:3 --handler app.handler
  maelctl comp put mails --kind worker --command 'celery -A shop worker'
  maelctl comp put shop --image shop:1 --uses db --uses cache=shop-cache
  maelctl comp put hello -f hello.yml --memory 256MiB --wait
  maelctl comp put hello --image hello:2 --cfg DATABASE_URL --cfg TLS_KEY=/etc/tls.key
  maelctl comp show hello -o json | jq -c .definition | maelctl comp put twin -f -
";

pub(super) const SET_EXAMPLES: &str = "\
Examples:
  maelctl comp set hello --env LEVEL=debug
  maelctl comp set hello --unset LEVEL
  maelctl comp set hello --image hello:3 --wait
  maelctl comp set hello --memory 512MiB --dry-run
";

/// Maximum password length in bytes. Cloud registry tokens are about 3 KiB.
const PASSWORD_MAX: u64 = 64 * 1024;

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the component (up to 60 lowercase letters, digits, hyphens and underscores)
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    #[command(flatten)]
    flags: Flags,
}

/// The flags of both `put` and `set`.
#[derive(Debug, clap::Args)]
struct Flags {
    #[command(flatten)]
    fields: FieldFlags,
    #[command(flatten)]
    put: PutFlags,
    /// Wait for the rollout to finish, and exit with code 1 if it fails
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    /// Let the component start on an empty or outdated volume, although its data is elsewhere
    #[arg(long)]
    allow_empty: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Name of the service or component
    #[arg(value_parser = targets::name, add = names::components())]
    name: String,
    #[command(flatten)]
    flags: Flags,
    /// Remove an environment variable (repeatable)
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
}

impl Flags {
    fn query(&self) -> PutQuery {
        PutQuery {
            dry_run: self.put.dry_run,
            no_snapshot: self.no_snapshot,
            allow_empty: self.allow_empty,
            ..PutQuery::default()
        }
    }
}

pub(crate) async fn run(
    Args { name, flags: args }: Args,
    context: &Context,
) -> Result<(), Failure> {
    let dry_run = args.put.dry_run;
    let expect = args.put.expect();
    let wait = args.wait.then_some(args.time);
    let query = args.query();

    let file = args.put.document()?;
    let document = document(args, file)?;
    if document.is_empty() {
        return Err(Failure::usage("an image or a command is required").hint(
            "use --image IMAGE, --command 'CMD ARGS' or -f FILE; see `maelctl comp put --help` for examples",
        ));
    }

    let kind = DefinitionKind::Component;
    let mut document = document.into_value();
    let client = &context.client;
    let check = PutQuery {
        dry_run: true,
        ..query
    };
    let validate = async |doc: &Value| client.put_with(kind, &name, doc, &expect, &check).await;
    upload_local_image(&mut document, validate, dry_run, context).await?;

    let put = || client.put_with(kind, &name, &document, &expect, &query);
    let response = retry_while_busy(put, context).await?;
    finish(&name, response, dry_run, wait, context).await
}

/// `maelctl comp set`: changes the given values and keeps the others.
pub(crate) async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let SetArgs {
        mut name,
        flags: args,
        unset,
    } = args;
    targets::expand([&mut name], context).await?;

    let mut expect = args.put.expect();
    let wait = args.wait.then_some(args.time);
    let query = args.query();
    let mut changes = args.put.document()?;
    let paths = args.fields.values.keys().copied();
    let lists: Vec<_> = paths.filter(|path| is_merged_list(path)).collect();
    if !lists.is_empty() {
        let current = context.client.component(&name).await?;
        changes.keep_lists(&current.definition, &lists);
        if expect == VersionPrecondition::Any {
            expect = VersionPrecondition::Version(current.version);
        }
    }

    let mut changes = document(args, changes)?;
    for variable in unset {
        let definition = context.client.component(&name).await?.definition;
        if definition["env"].get(&variable).is_none() {
            let problem = format!("--unset: {name} has no variable {variable}");
            return Err(Failure::usage(problem).hint(format!(
                "`maelctl comp show {name}` lists its variables and secrets"
            )));
        }
        changes.set(&format!("env.{variable}"), Value::Null);
    }

    if changes.is_empty() {
        return Err(Failure::usage("no changes specified")
            .hint("pass the new values as flags; see `maelctl comp set --help` for examples"));
    }

    let mut changes = changes.into_value();
    let check = PutQuery {
        dry_run: true,
        ..query
    };
    let validate = async |doc: &Value| context.client.change(&name, doc, &expect, &check).await;
    upload_local_image(&mut changes, validate, query.dry_run, context).await?;

    let change = || context.client.change(&name, &changes, &expect, &query);
    let response = retry_while_busy(change, context).await?;
    finish(&name, response, query.dry_run, wait, context).await
}

/// Patches a component, as soon as no other deploy of it is in progress.
pub(crate) async fn patch(
    name: &str,
    changes: &Value,
    expect: &VersionPrecondition,
    query: &PutQuery,
    context: &Context,
) -> Result<PutResponse, Failure> {
    let change = || context.client.change(name, changes, expect, query);
    Ok(retry_while_busy(change, context).await??)
}

/// Retry interval while another deploy holds the lock.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a change, retrying while another deploy of the component is in progress.
pub(crate) async fn retry_while_busy<F>(
    change: impl Fn() -> F,
    context: &Context,
) -> Result<F::Output, Failure>
where
    F: Future<Output = Result<PutResponse, ClientError>>,
{
    let mut last_message = String::new();
    let response = async {
        loop {
            match with_slow_notice(change(), context).await {
                Err(ClientError::Api(error)) if error.code == ErrorCode::Busy => {
                    if error.message != last_message {
                        context.print_status(&format!("waiting: {}", error.message));
                        last_message = error.message;
                    }
                }
                response => return response,
            }
            tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
        }
    };

    let interrupt_message =
        "the change was not canceled and may still be applied; check with `maelctl comp show NAME`";
    interrupt::cancel_on_interrupt(response, interrupt_message, context).await
}

/// Latency after which a "still waiting" notice is printed.
const SLOW_THRESHOLD: Duration = Duration::from_secs(2);

/// Awaits a response, printing a notice if it is slow.
async fn with_slow_notice<T>(response: impl Future<Output = T>, context: &Context) -> T {
    let mut response = std::pin::pin!(response);
    tokio::select! {
        response = &mut response => return response,
        () = tokio::time::sleep(SLOW_THRESHOLD) => {}
    }
    context.print_status(
        "still waiting for an image, a volume snapshot, the `before` job or a service that must start first",
    );
    response.await
}

async fn finish(
    name: &str,
    response: Result<PutResponse, ClientError>,
    dry_run: bool,
    wait: Option<WaitOptions>,
    context: &Context,
) -> Result<(), Failure> {
    let Some(time) = wait else {
        return context.put("component", response, dry_run);
    };

    // For JSON and YAML output, omit the put response so that the rollout result is the only
    // document printed.
    match context.format {
        Format::Table | Format::Wide | Format::Name => {
            context.put("component", response, dry_run)?
        }
        Format::Json | Format::Yaml => drop(response?),
    }

    let mut wait = Wait::new(time, context);
    wait.add(Awaited::new(name, Goal::Rollout, true, true));
    let rollouts = wait.finish().await?;
    rollouts
        .iter()
        .try_for_each(|it| report_rollout(it, context))
}

/// Prints the outcome of a rollout, and returns an error if it failed or was rolled back.
fn report_rollout(view: &RolloutView, context: &Context) -> Result<(), Failure> {
    let RolloutView { name, message, .. } = view;
    if !has_failed(view) || context.format.is_for_scripts() {
        context.show(view, name, format!("rollout {}: {message}", view.state))?;
    }
    if !has_failed(view) {
        return Ok(());
    }

    let text = view
        .status
        .output
        .after(&format!("component {name}: {message}"));
    let hint = format!("check the logs with `maelctl logs {name}`");
    Err(Failure::other(text).hint(with_restore_advice(hint, &view.restore_commands)))
}

/// Applies the flags to a document.
fn document(args: Flags, mut doc: Document) -> Result<Document, Failure> {
    for (path, value) in args.fields.values {
        doc.set(path, value);
    }
    if args.fields.password_stdin {
        if args.put.reads_stdin() {
            return Err(
                Failure::usage("--password-stdin and `-f -` cannot both read from stdin")
                    .hint("save the component definition to a file and use -f FILE"),
            );
        }
        doc.set("credentials.password", password()?);
    }
    Ok(doc)
}

fn password() -> Result<String, Failure> {
    let mut text = String::new();
    let read = std::io::stdin()
        .lock()
        .take(PASSWORD_MAX)
        .read_to_string(&mut text);
    read.map_err(|error| Failure::other(format!("cannot read the password from stdin: {error}")))?;

    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Failure::usage("no password provided on stdin")
            .hint("try: echo \"$PASSWORD\" | maelctl comp put ..."));
    }
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use maelstrom_base::id::ComponentName;
    use maelstrom_model::Component;
    use serde_json::json;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn every_flag_maps_to_a_component_field() {
        let line = "put api --image nginx:1 --kind service --command x --port 80 --env A=1 --cfg B --min 1 --max 1 --per-node 1 \
                    --singleton strict --concurrency 10 --concurrency-target 8 --connections 9 --affinity cookie --memory 64MiB --memory-limit 128MiB --cpu 0.5 --queue 5 --queue-timeout 9s \
                    --max-body 1MiB --access-log json --buffer off --idle 5m --freeze-after never --start-timeout 10s --request-timeout 20s \
                    --health-path /h --health-host a.example --health-header x-token=1 --health-interval 5s --health-timeout 1s --health-failures 3 --health-start-period 1s --health-policy report --before m \
                    --update-order stop-first --rollout-order series --rollback false --rollout-deadline 2m --bake-time 1m \
                    --restart-policy on-failure --restart-limit 3 --stop-signal SIGINT --stop-grace 3s --entrypoint /bin/x --init --pull always \
                    --volume /a:/b:ro --network n --log-driver local --log-opt max-size=1m --label a=b --constraint zone=a \
                    --uses db,cache=redis --expose 9090 --protocol http --health-command true --cwd /app --port-variable false \
                    --tty --stdin-open --internal=false --domainname a.test --dns 192.0.2.1 --dns-search a.test --dns-opt ndots:1 \
                    --group-add 9 --pid host --ipc host --uts host --userns-mode host --cgroup host \
                    --cpu-shares 2 --cpuset 0 --memswap-limit -1 --mem-swappiness 0 --oom-score-adj -5 --oom-kill-disable \
                    --device-cgroup-rule a --gpus all --runtime runsc --volume-driver {\"volume\":\"v\"} \
                    --global=false --user 1000 --hostname h --read-only --privileged --host-access --cap-add NET_ADMIN --cap-drop ALL \
                    --security-opt no-new-privileges --ulimit nofile=10:20 --sysctl a.b=1 --shm-size 1MiB --pids-limit 9 \
                    --add-host a:192.0.2.1 --device /dev/fuse --publish 25:25 --peers db --network-alias a@b --network-link a:b";
        let args = TestCli::try_parse_from(line.split_whitespace())
            .expect("flags")
            .args;
        let doc = document(args.flags, Document::default())
            .expect("a document")
            .into_value();
        let name: ComponentName = "api".parse().expect("a name");
        let component = Component::parse(&name, &doc).expect("a component");
        assert_eq!(
            component.to_doc()["stop"],
            json!({"signal": "SIGINT", "grace": "3s"})
        );
        let all = component.redacted();
        for (field, value) in all.as_object().expect("an object") {
            let parts = value.as_object().into_iter().flat_map(|parts| parts.keys());
            // These fields have no flag here: the password is read from stdin, the pinned digest
            // comes from the image registry, and the others are set by a project's release.
            let others = [
                "credentials",
                "pinned",
                "project",
                "host_number",
                "network_options",
                "container_name",
                "direct",
                "sleep_after",
                "unset_env",
            ];
            let is_flag = !others.contains(&field.as_str());
            assert!(doc.get(field).is_some() == is_flag, "{field}");
            if is_flag {
                for part in parts {
                    assert!(
                        doc[field].get(part).is_some(),
                        "no flag sets {field}.{part}"
                    );
                }
            }
        }
    }

    #[test]
    fn flags_have_short_options_and_typed_values() {
        let parse = |flags: &str| TestCli::try_parse_from(format!("put api {flags}").split(' '));
        let line = parse("-e A=1 -e B=2 -v a:/a --cwd /w --expose 81,82 --init --min 2");
        let doc =
            document(line.expect("flags").args.flags, Document::default()).expect("a document");
        let expected = json!({
            "env": {"A": "1", "B": "2"}, "volumes": ["a:/a"], "cwd": "/w", "expose": [81, 82],
            "init": "true", "instances": {"min": 2},
        });
        assert_eq!(doc.into_value(), expected);
        for (flags, message) in [
            ("--port 70000", "70000 is not in 0..=65535"),
            ("--min x", "invalid value 'x' for '--min <N>'"),
            ("--min 1 --min 2", "cannot be used multiple times"),
            ("--env A", "must be in the format NAME=VALUE"),
            ("--username u", "--password-stdin"),
        ] {
            let error = parse(flags).expect_err(flags).to_string();
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn function_flags_map_to_fields() {
        let line = "put api --image orders:3 --kind function --handler app.handler --events 1.0 \
                    --event-timeout 5s --dead-letter keeper";
        let line = TestCli::try_parse_from(line.split_whitespace()).expect("flags");
        let doc = document(line.args.flags, Document::default())
            .expect("a document")
            .into_value();
        let component = Component::parse(&"api".parse().expect("a name"), &doc);
        let written = component.expect("a component").to_doc();
        for field in ["handler", "events", "event_timeout", "dead_letter"] {
            assert_eq!(written[field], doc[field], "{field}");
        }
    }
}
