//! `maelctl run`: runs a job, or a one-off instance of a service like `docker compose run`.

use std::io::Write as _;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, header};
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{InvokeRequest, MULTIPLEXED_STREAM};
use maelstrom_admin::client::ClientError;
use maelstrom_model::shell_words;
use maelstrom_session::Exec;

use crate::cli;
use crate::commands::deploy::{local_project, one_off};
use crate::commands::{exec, invoke, targets};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::interrupt;
use crate::names;

const EXAMPLES: &str = "\
Examples:
  maelctl run web -- python manage.py createsuperuser
  maelctl run backup
  maelctl run --entrypoint sh backup
  maelctl run import --data @customers.csv
  maelctl run migrate -- --to 42 --verbose
";

const AFTER: &str = "\
    A service runs in a temporary instance with its image, entrypoint, environment and volumes, \
    which receives no traffic. A service of an inactive profile is first added to the project, in \
    a release that starts nothing. maelctl exits with the command's exit code, or with 125 if it \
    could not start. Press Ctrl-C to cancel a job and wait for it to stop, and again to exit \
    immediately.";

/// Exit code for failures of `maelctl` rather than the job, as with `docker run`.
pub(super) const CLIENT_FAILURE_EXIT_CODE: u8 = 125;

/// Interval between polls for the job's exit code after a disconnect. The node terminates a job
/// that has had no caller for 15 seconds.
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESULT_POLL_FAILURES_MAX: u32 = 40;

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER)]
pub(crate) struct Args {
    /// Name of the service or job
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    /// Standard input for a job. Use @FILE to read a file, or @- to read stdin
    #[arg(short, long, value_name = "DATA")]
    data: Option<String>,
    /// Set an environment variable, or pass on a local one (repeatable)
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// User in the container, by name or ID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory of the command
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Replace the entrypoint. A job then runs in a temporary instance, like a service
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Do not allocate a pseudo-terminal, even in a terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Flags of Docker Compose that ask for what happens anyway
    #[arg(long = "rm", short = 'i', short_alias = 't', hide = true, action = clap::ArgAction::Count)]
    _defaults: u8,
    #[command(flatten)]
    load: one_off::LoadArgs,
    /// Command that replaces that of a service, or arguments to append to that of a job
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    arguments: Vec<String>,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    match start(args, context).await {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::silent(Exit::Failure).with_code(code)),
        Err(failure) => Err(failure.with_code(CLIENT_FAILURE_EXIT_CODE)),
    }
}

/// Returns the exit code of the command.
async fn start(mut args: Args, context: &Context) -> Result<u8, Failure> {
    targets::expand([&mut args.name], context).await?;
    let mut found = context.client.component(&args.name).await;
    let is_undeployed = match &found {
        Ok(view) => one_off::kind(&view.definition).is_some(),
        // A project token is denied any name that is not yet in its project.
        Err(ClientError::Api(error)) => {
            matches!(error.code, ErrorCode::NotFound | ErrorCode::Unauthorized)
        }
        Err(_) => false,
    };
    if is_undeployed
        && let Some(files) = local_project()
        && let Some(service) = args.name.strip_prefix(&format!("{}-", files.name))
        && files.component(service).is_some()
    {
        one_off::define(&files.name, &args.name, &args.load, context).await?;
        found = context.client.component(&args.name).await;
    }
    let definition = found?.definition;
    let kind = one_off::kind(&definition).unwrap_or_else(|| &definition["kind"]);
    if kind == "job" && args.entrypoint.is_none() {
        job(args, context).await
    } else {
        service(args, context).await
    }
}

async fn service(args: Args, context: &Context) -> Result<u8, Failure> {
    if args.data.is_some() {
        return Err(Failure::usage("--data applies only to jobs").hint("use standard input"));
    }
    let variable = |text: String| {
        cli::pair(&text)
            .ok()
            .or_else(|| Some((text.clone(), std::env::var(text).ok()?)))
    };
    let entrypoint = args
        .entrypoint
        .as_deref()
        .map(shell_words::split)
        .transpose();
    let exec = Exec {
        command: args.arguments,
        new: true,
        user: args.user,
        env: args.env.into_iter().filter_map(variable).collect(),
        workdir: args.workdir,
        entrypoint: entrypoint.map_err(|error| Failure::usage(format!("--entrypoint {error}")))?,
        ..Exec::default()
    };
    let has_terminal = context.is_interactive() && !args.no_tty;
    exec::attach(&args.name, exec, true, has_terminal, context).await
}

async fn job(args: Args, context: &Context) -> Result<u8, Failure> {
    if !args.env.is_empty() || args.user.is_some() || args.workdir.is_some() {
        return Err(Failure::usage(
            "for a job, -e, -u and -w require --entrypoint",
        ));
    }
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
