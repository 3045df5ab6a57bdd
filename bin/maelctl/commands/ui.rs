//! `maelctl ui`: opens a node's dashboard in the local browser.
//!
//! A loopback port proxies dashboard requests to the node. Other local users and websites can reach
//! that port, so every path starts with a random key. A cookie is insufficient: browsers send it to
//! all ports of a host.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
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
use maelstrom_admin::client::{Client, ClientError};
use maelstrom_admin::{ApiError, ErrorCode};
use parking_lot::Mutex;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::context::Context;
use crate::exit::Failure;

const EXAMPLES: &str = "\
Examples:
  maelctl ui
  maelctl ui /schedules
  maelctl ui '/c/shop?at=yesterday 14:05'
  maelctl --context production ui --no-open --port 8400
";

const AFTER_HELP: &str = "\
    maelctl serves the read-only dashboard on 127.0.0.1 until you press Ctrl-C. Keep the dashboard \
    URL private, because it contains a key that grants access to logs and component definitions.";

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
}

fn view(path: &str) -> Result<String, &'static str> {
    const ESCAPED: &percent_encoding::AsciiSet = &CONTROLS.add(b' ').add(b'"');
    if path.starts_with('/') {
        Ok(utf8_percent_encode(path, ESCAPED).to_string())
    } else {
        Err("must be a path that starts with a slash, such as /c/NAME, /schedules or /logs")
    }
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    // Fail early if the node is unreachable, and trigger any ssh password prompt now.
    context.client.page("/").await?;
    let port = args.port.unwrap_or(0);
    let failed = |error| {
        let message = format!("cannot listen on 127.0.0.1:{port}: {error}");
        Failure::other(message).hint("omit --port to use any free port")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let key = random_key()?;
    let ticket = random_key()?;
    let url = |key: &str| format!("http://{address}/{key}/#{}", args.path);
    context.print(url(&key))?;
    let is_opened = !args.no_open && open_browser(&url(&ticket));
    context.print_status(if is_opened {
        "opening this URL in your browser; press Ctrl-C to stop the dashboard"
    } else {
        "open this URL in a browser; press Ctrl-C to stop the dashboard"
    });
    let proxy = Arc::new(DashboardProxy {
        client: context.client.clone(),
        key,
        ticket: Mutex::new(is_opened.then_some(ticket)),
    });
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let (stream, _) = accepted.map_err(failed)?;
                connections.spawn(serve(Arc::clone(&proxy), stream));
            }
            Some(_) = connections.join_next() => {}
        }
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

async fn serve(proxy: Arc<DashboardProxy>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let service = service_fn(|request| {
        let proxy = Arc::clone(&proxy);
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

type ProxyResponse = Response<Either<Incoming, Full<Bytes>>>;

/// Authenticates and filters requests before proxying them to the node.
struct DashboardProxy {
    client: Client,
    key: String,
    /// Single-use token that redirects to the URL containing `key`. The browser is launched with
    /// this token instead of the key, because command lines are world-readable.
    ticket: Mutex<Option<String>>,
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
            return Ok(self.redirect());
        }
        if !timing_safe_eq(key, &self.key) {
            return denied("invalid dashboard access key; open the URL printed by `maelctl ui`");
        }
        if target.is_empty() {
            return Ok(self.redirect());
        }
        if request.method() != Method::GET || !is_dashboard_path(target) {
            return denied(
                "request not allowed: `maelctl ui` only proxies read-only dashboard requests",
            );
        }
        match self.client.page(target).await {
            Ok(response) => Ok(response.map(Either::Left)),
            Err(ClientError::Api(error)) => Err(error),
            Err(error) => Err(ApiError::new(ErrorCode::Unavailable, error.to_string())),
        }
    }

    fn redeem_ticket(&self, key: &str) -> bool {
        self.ticket
            .lock()
            .take_if(|it| timing_safe_eq(key, it))
            .is_some()
    }

    /// Redirects to the URL that contains the access key. The browser preserves the fragment, which
    /// selects the dashboard view.
    fn redirect(&self) -> ProxyResponse {
        let mut response = Response::new(Either::Right(Full::default()));
        *response.status_mut() = StatusCode::SEE_OTHER;
        let location = HeaderValue::try_from(format!("/{}/", self.key))
            .ok()
            .map(|location| (LOCATION, location));
        response.headers_mut().extend(location);
        response
    }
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
            "overview" | "live" | "history" | "logs" | "events" | "volumes",
        ] => true,
        ["", "page", file] => file.split('.').all(is_name),
        ["", "v1", "components", name, "paths"]
        | ["", "v1", "projects", name, "releases"]
        | ["", "v1", "sources", name, "runs"] => is_name(name),
        _ => false,
    }
}

fn error_response(error: ApiError) -> ProxyResponse {
    let body = serde_json::to_vec(&error).unwrap_or_default();
    let mut response = Response::new(Either::Right(Full::from(body)));
    *response.status_mut() = error.code.status();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
