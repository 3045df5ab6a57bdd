//! `maelctl ui`: opens a node's dashboard in the local browser.
//!
//! A loopback port proxies dashboard requests to the node. Other local users and websites can reach
//! that port, so every path starts with a random key. A cookie is insufficient: browsers send it to
//! all ports of a host.
//!
//! One key only reads, and a second one also runs [`actions`]. The second is printed, and is never
//! put on a command line or into a response.

use std::cell::RefCell;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use maelstrom_admin::api::Role;
use maelstrom_admin::client::{Client, ClientError};
use maelstrom_admin::{ApiError, ErrorCode};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, LocalSet};

use crate::context::Context;
use crate::exit::Failure;

mod actions;

const EXAMPLES: &str = "\
Examples:
  maelctl ui
  maelctl ui /p/shop
  maelctl ui --read-only
  maelctl ui '/c/shop?at=yesterday 14:05'
  maelctl --context production ui --no-open --port 8400
";

const AFTER_HELP: &str = "\
    maelctl serves the dashboard on 127.0.0.1 until you press Ctrl-C. Keep the URL that it prints \
    private: with it, any local user can read logs and definitions, and start, stop, restart and \
    roll back in your name. The tab that maelctl opens by itself is read-only, because other users \
    can see the browser's command line.";

const NOT_ALLOWED: &str = "`maelctl ui` does not allow this request";

/// Maximum concurrent connections; the rest wait in the listen backlog. A browser opens six.
const CONNECTIONS_MAX: usize = 32;

/// Header read timeout, which also bounds keep-alive idle time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// URL path of the dashboard page to open, such as /schedules
    #[arg(default_value = "/", value_parser = view)]
    path: String,
    /// Local port to listen on [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_open: bool,
    /// Do not offer to start, stop, restart or roll back
    #[arg(long)]
    read_only: bool,
}

fn view(path: &str) -> Result<String, &'static str> {
    const ESCAPED: &percent_encoding::AsciiSet = &CONTROLS.add(b' ').add(b'"');
    if path.starts_with('/') {
        Ok(utf8_percent_encode(path, ESCAPED).to_string())
    } else {
        Err("must be a path that starts with a slash, such as /p/PROJECT, /c/COMPONENT or /logs")
    }
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    // Fail early if the node is unreachable, and trigger any ssh password prompt now.
    let role = context
        .client
        .overview()
        .await?
        .role
        .and_then(|role| role.known());
    let may_act = !args.read_only && role.is_some_and(|role| role.includes(Role::Deploy));

    let port = args.port.unwrap_or(0);
    let failed = |error| {
        let message = format!("cannot listen on 127.0.0.1:{port}: {error}");
        Failure::other(message).hint("omit --port to use any free port")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;

    let read_key = random_key()?;
    let action_key = may_act.then(random_key).transpose()?;
    let ticket = random_key()?;
    let url = |key: &str| format!("http://{address}/{key}/#{}", args.path);
    context.print(url(action_key.as_ref().unwrap_or(&read_key)))?;
    let is_opened = !args.no_open && open_browser(&url(&ticket));

    context.print_status(match (is_opened, may_act) {
        (true, true) => {
            "opening a read-only tab; to start, stop, restart or roll back, paste this URL into \
             your browser; press Ctrl-C to stop the dashboard"
        }
        (true, false) => "opening this URL in your browser; press Ctrl-C to stop the dashboard",
        (false, _) => "open this URL in a browser; press Ctrl-C to stop the dashboard",
    });

    let proxy = Rc::new(DashboardProxy {
        client: context.client.clone(),
        read_key,
        action_key,
        ticket: RefCell::new(is_opened.then_some(ticket)),
    });

    let mut connections = JoinSet::new();
    let accept = async {
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    let (stream, _) = accepted.map_err(failed)?;
                    connections.spawn_local(serve(Rc::clone(&proxy), stream));
                }
                Some(_) = connections.join_next() => {}
            }
        }
    };

    // The commands that actions run are not `Send`, and they replace the default handler of Ctrl-C.
    let tasks = LocalSet::new();
    tokio::select! {
        failed = tasks.run_until(accept) => failed,
        Ok(()) = tokio::signal::ctrl_c() => Ok(()),
    }
}

fn random_key() -> Result<String, Failure> {
    let mut bytes = [0; 18];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Failure::other("failed to generate random bytes"))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

/// Launches a browser. Returns whether it started.
fn open_browser(url: &str) -> bool {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let has_screen = variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some();
    let program = match variable("BROWSER") {
        Some(browser) => browser,
        None if cfg!(target_os = "macos") => "open".into(),
        None if has_screen => "xdg-open".into(),
        None => return false,
    };

    let mut command = tokio::process::Command::new(program);
    // A separate process group lets the browser survive Ctrl-C.
    command.arg(url).process_group(0).stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().is_ok()
}

async fn serve(proxy: Rc<DashboardProxy>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let service = service_fn(|request| {
        let proxy = Rc::clone(&proxy);
        async move {
            Ok::<_, Infallible>(
                proxy
                    .handle_request(request)
                    .await
                    .unwrap_or_else(error_response),
            )
        }
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT);
    // Ignore connection errors: browsers disconnect at any time, and the dashboard itself reports
    // an unresponsive node.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

type ProxyResponse = Response<Either<Incoming, Either<Full<Bytes>, actions::Output>>>;

/// Authenticates and filters requests before proxying them to the node.
struct DashboardProxy {
    client: Client,
    read_key: String,
    /// Absent with `--read-only`, and for a role that cannot change anything.
    action_key: Option<String>,
    /// Single-use token that redirects to the URL containing `read_key`. The browser is launched
    /// with this token instead of a key, because command lines are world-readable.
    ticket: RefCell<Option<String>>,
}

/// Tells the page whether to offer actions.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum ActionAccess {
    Allowed,
    NeedsPrintedUrl,
    Disabled,
}

impl DashboardProxy {
    async fn handle_request(&self, request: Request<Incoming>) -> Result<ProxyResponse, ApiError> {
        let denied = |message| Err(ApiError::new(ErrorCode::Unauthorized, message));
        let target = request
            .uri()
            .path_and_query()
            .map_or("", |it| it.as_str())
            .trim_start_matches('/');
        let (key, target) = target.split_at(target.find('/').unwrap_or(target.len()));

        if self.redeem_ticket(key) {
            return Ok(redirect(&self.read_key));
        }
        let Some(access) = self.access(key) else {
            return denied("invalid dashboard access key; open the URL printed by `maelctl ui`");
        };

        match (request.method(), target) {
            (_, "") => Ok(redirect(key)),
            (&Method::GET, "/actions") => Ok(json_response(&access)),
            (&Method::GET, _) if is_dashboard_path(target) => {
                let response = self.client.page(target).await.map_err(api_error)?;
                Ok(response.map(Either::Left))
            }
            (method, _) if access == ActionAccess::Allowed && !is_cross_origin(&request) => {
                actions::handle(method, target, &self.client).await
            }
            _ => denied(NOT_ALLOWED),
        }
    }

    /// What a key allows beyond reading. `None` if the key is wrong.
    fn access(&self, key: &str) -> Option<ActionAccess> {
        match &self.action_key {
            Some(action_key) if timing_safe_eq(key, action_key) => Some(ActionAccess::Allowed),
            _ if !timing_safe_eq(key, &self.read_key) => None,
            Some(_) => Some(ActionAccess::NeedsPrintedUrl),
            None => Some(ActionAccess::Disabled),
        }
    }

    fn redeem_ticket(&self, key: &str) -> bool {
        self.ticket
            .borrow_mut()
            .take_if(|it| timing_safe_eq(key, it))
            .is_some()
    }
}

/// Whether the browser says that another page caused the request (W3C Fetch Metadata). This holds
/// even if the key has leaked to that page.
fn is_cross_origin(request: &Request<Incoming>) -> bool {
    let site = request.headers().get("sec-fetch-site");
    site.is_some_and(|site| site != "same-origin")
}

/// Redirects to the URL that contains a key. The browser preserves the fragment, which selects the
/// dashboard view.
fn redirect(key: &str) -> ProxyResponse {
    let mut response = Response::new(Either::Right(Either::Left(Full::default())));
    *response.status_mut() = StatusCode::SEE_OTHER;
    let location = HeaderValue::try_from(format!("/{key}/"))
        .ok()
        .map(|location| (LOCATION, location));
    response.headers_mut().extend(location);
    response
}

/// Compares digests to avoid leaking the key through timing.
fn timing_safe_eq(given: &str, key: &str) -> bool {
    digest(&SHA256, given.as_bytes()).as_ref() == digest(&SHA256, key.as_bytes()).as_ref()
}

/// Whether the path, ignoring any query, is on the dashboard's allowlist.
fn is_dashboard_path(target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let is_name = |name| maelstrom_base::id::check_name(name).is_ok();
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", ""]
        | [
            "",
            "v1",
            "overview" | "live" | "history" | "logs" | "events" | "volumes" | "snapshots",
        ] => true,
        ["", "page", file] => file.split('.').all(is_name),
        ["", "v1", "components", name, "paths"]
        | ["", "v1", "projects", name]
        | ["", "v1", "projects", name, "releases"]
        | ["", "v1", "sources", name, "runs"] => is_name(name),
        _ => false,
    }
}

fn api_error(error: ClientError) -> ApiError {
    if let ClientError::Api(error) = error {
        error
    } else {
        ApiError::new(ErrorCode::Unavailable, error.to_string())
    }
}

fn error_response(error: ApiError) -> ProxyResponse {
    let mut response = json_response(&error);
    *response.status_mut() = error.code.status();
    response
}

fn json_response(value: &impl Serialize) -> ProxyResponse {
    let body = serde_json::to_vec(value).unwrap_or_default();
    own_response("application/json", Either::Left(Full::from(body)))
}

fn own_response(kind: &'static str, body: Either<Full<Bytes>, actions::Output>) -> ProxyResponse {
    let mut response = Response::new(Either::Right(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
