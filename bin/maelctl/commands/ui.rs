//! `maelctl ui`: opens a node's dashboard in the local browser.
//!
//! A loopback port proxies dashboard requests to the node, and runs [`actions`]. Other local users
//! and websites can reach that port, so every path starts with a random key. A cookie is
//! insufficient: browsers send it to all ports of a host.
//!
//! The key can still leak, as when a click on the printed URL puts it on a browser's command line.
//! So the request's origin is checked too, and on Linux the user who connects.

use std::convert::Infallible;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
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
use maelstrom_admin::{ApiError, ErrorCode, origin_check};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;
use tempfile::NamedTempFile;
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
    private, because it contains the key to read logs, and to start, stop, restart and roll back in \
    your name. On Linux, only you and root can connect.";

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

    let key = random_key()?;
    let url = format!("http://{address}/{key}/#{}", args.path);
    context.print(&url)?;
    let redirect_file = if args.no_open {
        None
    } else {
        open_browser(&url)
    };
    context.print_status(if redirect_file.is_some() {
        "opening your browser; if no dashboard appears, open this URL; press Ctrl-C to stop"
    } else {
        "open this URL in a browser; press Ctrl-C to stop the dashboard"
    });

    let proxy = Rc::new(DashboardProxy {
        client: context.client.clone(),
        key,
        session: Session::new(context, may_act),
    });

    let mut connections = JoinSet::new();
    let mut has_warned = false;
    let accept = async {
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    let (stream, peer) = accepted.map_err(failed)?;
                    // Checked before reading, so that another user cannot hold connections open.
                    if is_own_connection(peer, address) {
                        connections.spawn_local(serve(Rc::clone(&proxy), stream));
                    } else if !has_warned {
                        has_warned = true;
                        context.warn_all(["refusing connections that are not from your user or root"]);
                    }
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

/// Launches a browser, if there is one. Command lines are world-readable, so it gets a private file
/// that redirects to `url`, as in Jupyter. The caller must keep that file.
fn open_browser(url: &str) -> Option<NamedTempFile> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let has_screen = variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some();
    let program = match variable("BROWSER") {
        Some(browser) => browser,
        None if cfg!(target_os = "macos") => "open".into(),
        None if has_screen => "xdg-open".into(),
        None => return None,
    };

    let mut file = NamedTempFile::with_suffix(".html").ok()?;
    let page = format!(r#"<!doctype html><meta http-equiv="refresh" content="0;url={url}">"#);
    file.write_all(page.as_bytes()).ok()?;

    let mut command = tokio::process::Command::new(program);
    // A separate process group lets the browser survive Ctrl-C.
    command.process_group(0).stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.arg(file.path()).spawn().ok()?;
    Some(file)
}

/// Whether a connection comes from root or from the user who ran `maelctl`, possibly with sudo.
/// True if the kernel cannot tell.
#[cfg(target_os = "linux")]
fn is_own_connection(peer: SocketAddr, local: SocketAddr) -> bool {
    use maelstrom_sys::tcp_peer;

    let Ok(user) = tcp_peer::user_of(peer, local) else {
        return !tcp_peer::is_supported(local);
    };
    [0, rustix::process::geteuid().as_raw()].contains(&user)
        || std::env::var("SUDO_UID") == Ok(user.to_string())
}

#[cfg(not(target_os = "linux"))]
fn is_own_connection(_peer: SocketAddr, _local: SocketAddr) -> bool {
    true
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
    key: String,
    session: Session,
}

/// What the page cannot learn from the node.
#[derive(Serialize)]
struct Session {
    /// The option that makes another `maelctl` command go to the same cluster.
    flag: &'static str,
    /// The value of `flag`, by which the page also names the cluster.
    target: String,
    /// False with `--read-only`, and for a role that cannot change anything.
    may_act: bool,
}

impl Session {
    fn new(context: &Context, may_act: bool) -> Self {
        let (flag, target) = match &context.name {
            Some(name) => ("--context", name.clone()),
            None => ("--node", context.client.target().to_string()),
        };
        Self {
            flag,
            target,
            may_act,
        }
    }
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

        if !timing_safe_eq(key, &self.key) {
            return denied("invalid dashboard access key; open the URL printed by `maelctl ui`");
        }
        // The redirect file counts as another site. The document that it leads to holds no data.
        if !matches!(target, "" | "/") {
            origin_check::check(request.headers())?;
        }

        match (request.method(), target) {
            (_, "") => Ok(redirect(key)),
            (&Method::GET, "/session") => Ok(json_response(&self.session)),
            (&Method::GET, _) if is_dashboard_path(target) => {
                match self.client.page(target).await {
                    Ok(response) => Ok(response.map(Either::Left)),
                    Err(_) if target == "/" => Ok(waiting_page()),
                    Err(error) => Err(api_error(error)),
                }
            }
            (method, _) if self.session.may_act => {
                actions::handle(method, target, &self.client).await
            }
            _ => denied(NOT_ALLOWED),
        }
    }
}

/// Adds the final slash, which the page's relative URLs need. The browser preserves the fragment,
/// which selects the dashboard view.
fn redirect(key: &str) -> ProxyResponse {
    let mut response = Response::new(Either::Right(Either::Left(Full::default())));
    *response.status_mut() = StatusCode::SEE_OTHER;
    let location = HeaderValue::try_from(format!("/{key}/"))
        .ok()
        .map(|location| (LOCATION, location));
    response.headers_mut().extend(location);
    response
}

/// Stands in for the dashboard, which only a node has, and reloads until one responds. A `refresh` would
/// not reload an address with a fragment.
fn waiting_page() -> ProxyResponse {
    let page = r#"<!doctype html><html lang="en"><meta name="color-scheme" content="light dark">
<meta name="viewport" content="width=device-width"><title>Maelstrom</title>
<script>setTimeout(() => location.reload(), 3000)</script>
<h1>Health unknown: no node has served the dashboard</h1>
<p>This page keeps trying. To see the cause, run <code>maelctl status</code>.</p>"#;
    let mut response = own_response("text/html; charset=utf-8", Either::Left(Full::from(page)));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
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
            "overview" | "live" | "history" | "logs" | "events" | "queues" | "volumes"
            | "snapshots",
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
        ApiError::unavailable(error.to_string())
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
