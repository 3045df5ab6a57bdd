//! `maelctl invoke`: sends a request to a component.
//!
//! The response body goes to stdout unchanged, everything else to stderr.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use maelstrom_admin::api::{INVOKE_BODY_MAX, InvokeRequest, InvokeTiming};
use maelstrom_admin::client::InvokeResponse;
use maelstrom_base::text::Join;
use maelstrom_base::time::Wall;

use crate::cli;
use crate::context::Context;
use crate::exit::Failure;
use crate::input;
use crate::names;
use crate::targets;

const EXAMPLES: &str = "\
Examples:
  maelctl invoke hello
  maelctl invoke hello --path /jobs -d '{\"id\": 7}' --header 'content-type: application/json'
  maelctl invoke hello --data @event.json --show-timing
  maelctl invoke hello --data @event.json --async
  maelctl invoke hello --path /remind -d '{\"id\": 7}' --in 20m
  maelctl invoke hello --path /report --at 2030-01-31T08:00:00+01:00
";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the component
    #[arg(value_parser = targets::name, add = names::components())]
    name: String,
    /// HTTP method [default: GET, or POST if there is a body]
    #[arg(short = 'X', long)]
    method: Option<Method>,
    /// Request path, with an optional query string
    #[arg(long, default_value = "/")]
    path: String,
    /// HTTP request header (repeatable)
    #[arg(short = 'H', long = "header", value_name = "'NAME: VALUE'", value_parser = cli::header)]
    headers: Vec<(String, String)>,
    /// Request body. Use @FILE to read a file, or @- to read stdin
    #[arg(short, long, value_name = "DATA")]
    data: Option<String>,
    /// Maximum time to wait for the response headers [default: the component's request timeout]
    #[arg(long, value_name = "DURATION", value_parser = cli::duration)]
    timeout: Option<std::time::Duration>,
    /// Print a timing breakdown to stderr
    #[arg(long)]
    show_timing: bool,
    /// Store the request in the component's embedded queue instead of waiting for the response
    #[arg(
        long = "async",
        id = "async",
        group = "queued",
        conflicts_with = "show_timing"
    )]
    is_async: bool,
    /// Number of retries before a queued request becomes a dead letter [default: 10]
    #[arg(long, value_name = "NUMBER", requires = "queued")]
    retries: Option<u32>,
    /// Like --async, but deliver the request at this time
    #[arg(
        long,
        value_name = "TIME",
        group = "queued",
        conflicts_with = "show_timing"
    )]
    at: Option<String>,
    /// Like --async, but deliver the request after this delay
    #[arg(long = "in", id = "in", value_name = "DURATION", value_parser = cli::duration, group = "queued", conflicts_with = "show_timing")]
    after: Option<std::time::Duration>,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.name], context).await?;
    if !args.path.starts_with('/') {
        return Err(Failure::usage(format!(
            "invalid --path {:?}: expected /PATH[?QUERY]",
            args.path
        )));
    }

    let body = args.data.as_deref().map(data).transpose()?;
    let at = match args.at {
        Some(at) => Some(Wall::parse(&at).ok_or_else(|| {
            Failure::usage(format!(
                "invalid --at {at:?}: expected a time such as 2030-01-31T08:00:00Z"
            ))
        })?),
        None => args.after.map(|after| context.now.after(after)),
    };
    let default = if body.is_some() {
        Method::POST
    } else {
        Method::GET
    };
    let event = InvokeRequest {
        method: args.method.unwrap_or(default),
        path: args.path,
        headers: headers(&args.headers)?,
        body: body.unwrap_or_default(),
        timeout: args.timeout,
        arguments: None,
    };

    if args.is_async || at.is_some() {
        let queued = context
            .client
            .enqueue(&args.name, &event, args.retries, at)
            .await?;
        let text = format!("message {} sent to queue {}", queued.id, queued.queue);
        return context.show(&queued, &queued.id, text);
    }

    let response = context.client.invoke(&args.name, &event).await?;
    let status = response.status;
    let timing = response.timing;
    if context.format.is_for_scripts() {
        print_for_scripts(response, context).await?;
    } else {
        let mut body = response.body;
        let mut last = None;
        while let Some(part) = body.next().await? {
            context.data(&part)?;
            last = part.last().copied().or(last);
        }
        if context.terminal && last.is_some_and(|last| last != b'\n') {
            context.data(b"\n")?;
        }
    }

    if args.show_timing {
        context.print_status(&describe_timing(&timing));
    }
    if status.is_client_error() || status.is_server_error() {
        let problem = format!("component {} returned {status}", args.name);
        let hint = format!("check the logs with `maelctl logs {}`", args.name);
        return Err(Failure::other(problem).hint(hint));
    }
    Ok(())
}

/// Resolves `-d` to a body: literal text or `@FILE`.
pub(super) fn data(text: &str) -> Result<Bytes, Failure> {
    Ok(match text.strip_prefix('@') {
        Some(path) => input::read(path, INVOKE_BODY_MAX)?.into(),
        None => text.to_owned().into(),
    })
}

fn headers(pairs: &[(String, String)]) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        match (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            (Ok(name), Ok(value)) => drop(headers.append(name, value)),
            _ => {
                return Err(Failure::usage(format!(
                    "invalid --header: name {name:?} or value {value:?} is not valid in an HTTP header"
                )));
            }
        }
    }
    Ok(headers)
}

/// Prints the whole response for scripts. Invalid UTF-8 in the body is replaced.
async fn print_for_scripts(mut response: InvokeResponse, context: &Context) -> Result<(), Failure> {
    let mut whole = BytesMut::new();
    while let Some(part) = response.body.next().await? {
        whole.extend_from_slice(&part);
        if whole.len() > INVOKE_BODY_MAX {
            let problem = format!("the response exceeds the limit of {INVOKE_BODY_MAX} bytes");
            let hint = "omit -o (--output) to stream a response of any size";
            return Err(Failure::other(problem).hint(hint));
        }
    }

    let headers = response.headers;
    let mut shown = serde_json::Map::new();
    for name in headers.keys() {
        let values = headers
            .get_all(name)
            .iter()
            .map(|value| String::from_utf8_lossy(value.as_bytes()));
        shown.insert(name.to_string(), values.join(", ").into());
    }

    let value = serde_json::json!({
        "api_version": maelstrom_admin::api::API_VERSION,
        "status": response.status.as_u16(),
        "headers": shown,
        "body": String::from_utf8_lossy(&whole),
        "timing": response.timing,
    });
    context.show(&value, "", "")
}

fn describe_timing(timing: &InvokeTiming) -> String {
    let phases = [
        ("queue", timing.queue_ms),
        ("pull", timing.pull_ms),
        ("start", timing.start_ms),
        ("ready", timing.ready_ms),
        ("handler", timing.handler_ms),
        ("total", timing.total_ms),
    ];
    phases
        .map(|(name, ms)| format!("{name} {ms:.1}ms"))
        .join("  ")
}
