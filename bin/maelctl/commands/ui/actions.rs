//! The only changes that the dashboard can make. Each runs a `maelctl` command, of which the browser
//! chooses nothing but names and numbers.
//!
//! | Request | Effect |
//! | --- | --- |
//! | `POST /actions/KIND/NAME/VERB` | Starts, stops or restarts a `project` or a `component` |
//! | `GET /actions/KIND/NAME/rollback/TO` | Returns the plan for a release number, or for `previous` |
//! | `POST /actions/KIND/NAME/rollback/TO/SHOWN` | Rolls back, if the plan is still the same |
//!
//! A `POST` streams the command's output as text. Its last line is `exit code N`, unless the result is unknown.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{self, Poll};

use bytes::Bytes;
use http::Method;
use http_body_util::Either;
use hyper::body::{Body, Frame};
use maelstrom_admin::api::ReleaseQuery;
use maelstrom_admin::client::Client;
use maelstrom_admin::{ApiError, ErrorCode};
use maelstrom_base::id::check_name;
use tokio::sync::mpsc;

use super::{NOT_ALLOWED, ProxyResponse, api_error, json_response, own_response};
use crate::commands::{self, Command};
use crate::context::Context;
use crate::exit::Exit;
use crate::parser;

/// Messages that wait for a slow browser. An action prints a few for each service.
const BUFFERED_MESSAGES_MAX: usize = 1024;

pub(super) async fn handle(
    method: &Method,
    path: &str,
    client: &Client,
) -> Result<ProxyResponse, ApiError> {
    let denied = || ApiError::new(ErrorCode::Unauthorized, NOT_ALLOWED);
    let parts: Vec<_> = path.split('/').collect();
    let ["", "actions", kind, name, action @ ..] = &parts[..] else {
        return Err(denied());
    };
    check_name(name).map_err(|_| denied())?;

    let command = match (method, action) {
        (&Method::POST, [verb @ ("start" | "stop" | "restart")]) => {
            parse(&[verb], &format!("{kind}/{name}"))?
        }
        (&Method::GET, ["rollback", to]) => {
            let query = ReleaseQuery {
                dry_run: true,
                to: release_number(to)?,
                ..ReleaseQuery::default()
            };
            let plan = client.release(name, None, &query).await;
            return Ok(json_response(&plan.map_err(api_error)?));
        }
        (&Method::POST, ["rollback", to, shown]) => {
            let mut words = vec!["rollback", "--yes"];
            if release_number(to)?.is_some() {
                words.extend(["--to", to]);
            }
            let mut command = parse(&words, &format!("{kind}/{name}"))?;
            if let Command::Rollback(args) = &mut command {
                args.shown = Some((*shown).to_owned());
            }
            command
        }
        _ => return Err(denied()),
    };

    let output = spawn(command, client.clone());
    Ok(own_response(
        "text/plain; charset=utf-8",
        Either::Right(output),
    ))
}

fn release_number(text: &str) -> Result<Option<u32>, ApiError> {
    let number = (text != "previous").then(|| text.parse()).transpose();
    number.map_err(|_| ApiError::invalid("the release must be a number or `previous`"))
}

fn parse(words: &[&str], name: &str) -> Result<Command, ApiError> {
    let cli = parser::parse([&["maelctl"], words, &["--", name]].concat());
    let cli = cli.map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok(cli.command)
}

/// Runs a command to its end even if the tab is closed, so that no project is left half stopped.
fn spawn(command: Command, client: Client) -> Output {
    let (sender, receiver) = mpsc::channel(BUFFERED_MESSAGES_MAX);
    tokio::task::spawn_local(async move {
        let context = Context::plain(client, Some(sender.clone()));
        let done = Box::pin(commands::run(command, &context)).await;
        context.warn_unreplicated();
        let failure = done.inspect_err(|it| context.print_failure(it)).err();
        if failure
            .as_ref()
            .is_some_and(|it| it.is_unanswered || it.exit == Exit::Timeout)
        {
            return;
        }
        let code = failure.map_or(Exit::Ok, |it| it.exit) as u8;
        // Fails only if the browser has gone.
        let _ = sender.send(format!("exit code {code}\n")).await;
    });
    Output(receiver)
}

/// A response body with what a command prints.
pub(super) struct Output(mpsc::Receiver<String>);

impl Body for Output {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let text = self.0.poll_recv(context);
        text.map(|text| Some(Ok(Frame::data(text?.into()))))
    }
}
