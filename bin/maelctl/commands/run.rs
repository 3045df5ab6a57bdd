//! `maelctl run`: runs a job, or a one-off instance of a service like `docker compose run`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, header};
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{BODY_MAX, ComponentView, InvokeRequest, MULTIPLEXED_STREAM};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{ComposeFiles, Diagnostics, read_env_file};
use maelstrom_model::shell_words;
use maelstrom_session::Exec;

use crate::cli;
use crate::commands::deploy::one_off;
use crate::commands::{exec, invoke};
use crate::context::Context;
use crate::exit::{CLIENT_FAILURE_EXIT_CODE, Failure};
use crate::input;
use crate::interrupt;
use crate::local_project::{local_project, report_diagnostics};
use crate::names;
use crate::targets;

const EXAMPLES: &str = "\
Examples:
  maelctl run web -- python manage.py createsuperuser
  maelctl run backup
  maelctl run --entrypoint sh backup
  maelctl run import < customers.csv
  maelctl run migrate -- ./migrate --to 42
";

const AFTER: &str = "\
    A service runs in a temporary instance with its image, entrypoint, environment and volumes, \
    which receives no traffic. So does a job, if you redirect its input or change how it runs. \
    A service of an inactive profile is first added to the project, in \
    a release that starts nothing. maelctl exits with the command's exit code, or with 125 if it \
    could not start. Press Ctrl-C to cancel a job and wait for it to stop, and again to exit \
    immediately.";

/// Interval between polls for the job's exit code after a disconnect. The node terminates a job
/// that has had no caller for 15 seconds.
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESULT_POLL_FAILURES_MAX: u32 = 40;

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER)]
pub(crate) struct Args {
    /// Name of the service or job
    #[arg(value_parser = targets::name, add = names::components())]
    name: String,
    /// Standard input for a job. Use @FILE to read a file, or @- to read stdin
    #[arg(long, value_name = "DATA")]
    data: Option<String>,
    /// Set an environment variable, or pass on one of the shell or of `.env` (repeatable)
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Set the environment variables of a file (repeatable)
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<String>,
    /// User in the container, by name or ID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory of the command
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Replace the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Do not allocate a pseudo-terminal, even in a terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Flags of Docker Compose that ask for what happens anyway
    #[arg(long = "rm", aliases = ["no-deps", "interactive"], short = 'i', short_alias = 't', hide = true, action = clap::ArgAction::Count)]
    _defaults: u8,
    #[command(flatten)]
    load: one_off::LoadArgs,
    /// Command that replaces that of the service. For a job outside a project, arguments to append
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    arguments: Vec<String>,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    exec::exit_with(start(args, context).await)
}

/// Returns the exit code of the command.
async fn start(mut args: Args, context: &Context) -> Result<u8, Failure> {
    targets::expand([&mut args.name], context).await?;

    let mut found = context.client.component(&args.name).await;
    let is_undeployed = match &found {
        Ok(view) => one_off::kind(&view.definition).is_some(),
        // A project token is denied any name that is not yet in its project.
        Err(ClientError::Api(error)) => {
            matches!(
                error.code.known(),
                Some(ErrorCode::NotFound | ErrorCode::Unauthorized)
            )
        }
        Err(_) => false,
    };

    let files = local_project(context)?;
    if is_undeployed
        && let Some(files) = &files
        && let Some(service) = args.name.strip_prefix(&format!("{}-", files.name))
        && files.component(service).is_some()
    {
        one_off::define(&files.name, &args.name, &args.load, context).await?;
        found = context.client.component(&args.name).await;
    } else if found.is_ok() && !args.load.is_empty() {
        let problem = "--env-file and --allow apply only to a service that is not deployed";
        return Err(Failure::usage(problem).hint("to add variables, use --env-from-file"));
    }

    let ComponentView {
        definition,
        project,
        ..
    } = found?;
    let is_job = one_off::kind(&definition).unwrap_or_else(|| &definition["kind"]) == "job";
    let env = variables(&args, files.as_ref(), context)?;
    let is_changed = !args.env.is_empty()
        || !args.env_from_file.is_empty()
        || [&args.user, &args.workdir, &args.entrypoint]
            .iter()
            .any(|it| it.is_some())
        || (project.is_some() && !args.arguments.is_empty());

    if args.data.is_some() && (!is_job || is_changed) {
        let problem = "--data applies only to a job that runs as it is defined";
        return Err(Failure::usage(problem).hint("use standard input"));
    }

    // An event has its whole body before the job starts, which an open pipe would delay.
    if is_job && !is_changed && (args.data.is_some() || !input::is_redirected()) {
        return job(args, context).await;
    }

    if is_job && project.is_none() && args.entrypoint.is_none() && !args.arguments.is_empty() {
        let command = serde_json::from_value::<Vec<String>>(definition["command"].clone());
        let problem = || Failure::usage("cannot append arguments to the command of an image here");
        let hint = "pass input with `--data @-`, or none with `</dev/null`, or use --entrypoint";
        args.arguments
            .splice(..0, command.ok().ok_or_else(|| problem().hint(hint))?);
    }
    temporary(args, env, context).await
}

/// The variables of `--env-from-file` and `-e`, of which the latter win.
fn variables(
    args: &Args,
    files: Option<&ComposeFiles>,
    context: &Context,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut all = BTreeMap::new();
    for path in &args.env_from_file {
        let text = input::read_text(path, BODY_MAX)?;
        let diagnostics = Diagnostics::default();
        let read = read_env_file(&text, path, input::environment(), &diagnostics);
        let read = Some(read).filter(|_| !diagnostics.has_errors());
        all.extend(report_diagnostics(read, &diagnostics, context)?);
    }

    for text in &args.env {
        let known = || files?.variable(text).map(str::to_owned);
        match cli::pair(text)
            .ok()
            .or_else(|| Some((text.clone(), known()?)))
        {
            Some((name, value)) => _ = all.insert(name, value),
            None => context.warn_all([format!("-e {text} has no value in the shell or in `.env`")]),
        }
    }
    Ok(all)
}

/// Runs the command in a temporary instance.
async fn temporary(
    args: Args,
    env: BTreeMap<String, String>,
    context: &Context,
) -> Result<u8, Failure> {
    let entrypoint = args
        .entrypoint
        .as_deref()
        .map(shell_words::split)
        .transpose();
    let exec = Exec {
        command: args.arguments,
        new: true,
        user: args.user,
        env,
        workdir: args.workdir,
        entrypoint: entrypoint.map_err(|error| Failure::usage(format!("--entrypoint {error}")))?,
        ..Exec::default()
    };
    let has_terminal = context.is_interactive() && !args.no_tty;
    exec::attach(&args.name, exec, true, has_terminal, context).await
}

async fn job(args: Args, context: &Context) -> Result<u8, Failure> {
    let body = args.data.as_deref().map(invoke::data).transpose()?;
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static(MULTIPLEXED_STREAM));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    let event = InvokeRequest {
        method: Method::POST,
        path: "/".to_owned(),
        headers,
        body: body.unwrap_or_default(),
        timeout: None,
        arguments: Some(args.arguments),
    };

    let run = print_outputs(&args.name, &event, context);
    let interrupt_message = format!("job {} was not started", args.name);
    interrupt::cancel_on_interrupt(run, &interrupt_message, context).await?
}

/// Streams the job's stdout and stderr, and returns its exit code.
async fn print_outputs(
    name: &str,
    event: &InvokeRequest,
    context: &Context,
) -> Result<u8, Failure> {
    let mut outputs = match context.client.invoke(name, event).await {
        Ok(response) => Some(response.body),
        // The daemon exited before any output. The job may still be running.
        Err(ClientError::Protocol { .. }) => None,
        Err(error) => return Err(error.into()),
    };

    let mut received = BytesMut::new();
    // Both an error and EOF without an exit code mean the connection was lost.
    while let Some(outputs) = &mut outputs
        && let Ok(Some(chunk)) = outputs.next().await
    {
        received.extend_from_slice(&chunk);
        while let Some((output, payload)) = next_frame(&mut received) {
            match output {
                1 => context.data(&payload)?,
                // Ignore write errors: if stderr is closed, there is nowhere to report them.
                2 => drop(std::io::stderr().write_all(&payload)),
                _ => {
                    let code = std::str::from_utf8(&payload)
                        .ok()
                        .and_then(|code| code.parse().ok());
                    return Ok(code.unwrap_or(CLIENT_FAILURE_EXIT_CODE));
                }
            }
        }
    }

    let hint = format!("check the job's output with `maelctl logs {name}`");
    context.print_status(&format!(
        "the connection to job {name} was lost; waiting for its exit code ({hint})"
    ));
    match exit_code(context).await {
        Some(code) => Ok(u8::try_from(code).unwrap_or(CLIENT_FAILURE_EXIT_CODE)),
        None => {
            let message = format!(
                "the result of job {name} is unknown: its node is unreachable or has no record of this run"
            );
            Err(Failure::other(message).hint(hint))
        }
    }
}

/// Polls for the exit code, tolerating a daemon restart. Returns `None` if the job is unknown or
/// the node stays unreachable.
async fn exit_code(context: &Context) -> Option<i32> {
    let mut failures = 0;
    while failures < RESULT_POLL_FAILURES_MAX {
        match context.client.call().await {
            Ok(call) if call.exit_code.is_some() => return call.exit_code,
            Ok(_) => failures = 0,
            Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => return None,
            Err(_) => failures += 1,
        }
        tokio::time::sleep(RESULT_POLL_INTERVAL).await;
    }
    None
}

/// Decodes the next complete frame (see [`MULTIPLEXED_STREAM`]) into a stream number and payload.
fn next_frame(received: &mut BytesMut) -> Option<(u8, Bytes)> {
    let (head, rest) = received.split_at_checked(8)?;
    let length = usize::try_from(u32::from_be_bytes(head.get(4..)?.try_into().ok()?)).ok()?;
    let output = *head.first()?;
    if rest.len() < length {
        return None;
    }
    received.advance(8);
    Some((output, received.split_to(length).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_are_decoded() {
        let mut received = BytesMut::from(&b"\x01\0\0\0\0\0\0\x02hi\x03\0\0\0\0\0\0\x01"[..]);
        assert_eq!(
            next_frame(&mut received),
            Some((1, Bytes::from_static(b"hi")))
        );
        assert_eq!(next_frame(&mut received), None);
        received.extend_from_slice(b"0");
        assert_eq!(
            next_frame(&mut received),
            Some((3, Bytes::from_static(b"0")))
        );
        assert!(received.is_empty());
    }
}
