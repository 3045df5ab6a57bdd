//! Authentication and authorization for the admin API, evaluated locally on each node.
//!
//! [`endpoints`] enforces the role of each route. [`definitions`] restricts the contents of
//! definitions. [`filter`] restricts responses.

mod definitions;
mod endpoints;
mod filter;
mod tls;
mod uploads;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method};
use maelstrom_admin::api::{ApiError, ApiToken, ErrorCode, Role};
use maelstrom_admin::server::{ConnectionInfo, Origin, StreamOwner};
use maelstrom_catalog::Catalog;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_registry::access::covers;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::tokens::TokenGrant;
use maelstrom_sys::tcp_peer;
use ring::digest::{SHA256, digest};

use super::{ApiContext, Endpoint};
use crate::context::event_log::AUTHOR;
use endpoints::authorize;

pub(super) use tls::server_config;

/// Interval for revalidating the token of an open connection.
const TOKEN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CALLER: Caller;
}

/// The authenticated principal of a request.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    /// The token's name and permissions. `None` for a trusted local user, who has full access.
    token: Option<(String, Arc<TokenGrant>)>,
}

impl Caller {
    /// The caller of the current request. Task-local, so unavailable in tasks that a handler
    /// spawns.
    pub(super) fn current() -> Result<Self, ApiError> {
        CALLER
            .try_with(Clone::clone)
            .map_err(|_| ApiError::internal("cannot authenticate the API client"))
    }

    pub(super) fn grant(&self) -> Option<&TokenGrant> {
        self.token.as_ref().map(|(_, grant)| &**grant)
    }

    pub(super) fn role(&self) -> Role {
        self.token
            .as_ref()
            .map_or(Role::Admin, |(_, grant)| grant.role)
    }

    fn patterns(&self) -> &[String] {
        self.token.as_ref().map_or(&[], |(_, grant)| &grant.only)
    }

    /// Whether a project, or the name of a certificate, is within the caller's scope.
    fn has(&self, name: &str) -> bool {
        covers(self.patterns(), name)
    }

    /// Whether a component is or was in a project within the caller's scope.
    pub(super) fn sees(&self, definitions: &Definitions, component: &str) -> bool {
        self.has_all()
            || component
                .parse()
                .is_ok_and(|name| self.has(definitions.owner_of(&name)))
    }

    /// Whether a volume belongs to a project within the caller's scope.
    pub(super) fn sees_volume(&self, definitions: &Definitions, volume: &str) -> bool {
        let mut owners = definitions.volume_owners(volume).into_iter();
        self.has_all() || owners.any(|project| self.has(project))
    }

    pub(super) fn has_all(&self) -> bool {
        self.has("")
    }

    /// Builds an authorization error. `what` completes the phrase "may not ...".
    fn deny(&self, what: &str) -> ApiError {
        let name = self.token.as_ref().map_or("", |(name, _)| name);
        let only = if self.has_all() {
            String::new()
        } else {
            format!(", scoped to {}", self.patterns().join(","))
        };
        let message = format!("token {name} (role {}{only}) may not {what}", self.role());
        ApiError::new(ErrorCode::Unauthorized, message)
    }

    pub(super) fn require(&self, kind: &str, name: &str) -> Result<(), ApiError> {
        if self.has(name) {
            return Ok(());
        }
        Err(self.deny(&format!("use {kind} {name}")))
    }
}

pub(super) fn hash(secret: &[u8; 32]) -> Vec<u8> {
    digest(&SHA256, secret).as_ref().to_vec()
}

/// Middleware that authenticates and authorizes a request, and exposes the caller to handlers and
/// the event log.
pub(super) async fn check(
    State((context, endpoints)): State<(Arc<ApiContext>, Arc<[Endpoint]>)>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let remote = request
        .extensions()
        .get::<ConnectionInfo>()
        .cloned()
        .ok_or_else(|| ApiError::internal("cannot identify the client of this connection"))?;
    let (caller, author) = match identify(&context.catalog, remote.origin, request.headers()) {
        // Respond in plain text, as this may be a browser opening the dashboard.
        Err(ApiError {
            code,
            message,
            hint,
            ..
        }) if !request.headers().contains_key(AUTHORIZATION) => {
            return Ok((
                code.status(),
                format!("{message}; {}\n", hint.unwrap_or_default()),
            )
                .into_response());
        }
        identified => identified?,
    };

    let method = request.method();
    let uri = request.uri();
    let endpoint = endpoints
        .iter()
        .find(|endpoint| endpoint.matches(method, uri.path()));
    let action = authorize(&context, &caller, endpoint, method, uri)?;

    // A stream can outlast its token, so the connection is closed once the token is no longer valid.
    if let Some((name, grant)) = caller.token.clone() {
        let context = Arc::clone(&context);
        let end = remote.end.clone();
        let (caller, endpoints, uri) = (caller.clone(), Arc::clone(&endpoints), uri.clone());
        let is_log = method == Method::GET && uri.path().starts_with("/v1/logs");
        request.extensions_mut().insert(StreamOwner(name));

        let watch = async move {
            let get = &Method::GET;
            let endpoint = endpoints.iter().find(|it| it.matches(get, uri.path()));
            let is_valid = || {
                context
                    .catalog
                    .read()
                    .tokens
                    .is_valid(&grant, Clock::wall())
            };
            // The name of a component whose log is followed can go to another project.
            let may_read = || !is_log || authorize(&context, &caller, endpoint, get, &uri).is_ok();

            while is_valid() && may_read() {
                tokio::time::sleep(TOKEN_RECHECK_INTERVAL).await;
            }
            end.cancel();
        };
        telemetry::spawn("token", remote.end.run_until_cancelled_owned(watch));
    }

    let answer = async {
        let response = next.run(request).await;
        if let Some(action) = action
            && response.status().as_u16() < 300
        {
            action.log(&context.event_log);
        }
        response
    };
    let response = CALLER
        .scope(caller.clone(), AUTHOR.scope(author, answer))
        .await;

    match endpoint.and_then(Endpoint::scope_filter) {
        Some(scope_filter) => {
            filter::apply(&context.catalog, &caller, scope_filter, response).await
        }
        None => Ok(response),
    }
}

/// Authenticates a request. Returns the caller and its name for the event log.
fn identify(
    catalog: &Catalog,
    origin: Origin,
    headers: &HeaderMap,
) -> Result<(Caller, String), ApiError> {
    let reject = |message: String| ApiError::new(ErrorCode::Unauthorized, message);
    let get_one = "create a token with `maelctl token create` on a node, and set the MAEL_TOKEN environment variable";
    let user = match origin {
        Origin::Socket(user) => user,
        Origin::Tcp { peer, local } => tcp_peer::user_of(peer, local).ok(),
        Origin::Tls(_) => None,
    };

    let from = match origin {
        Origin::Tls(peer) => peer.ip().to_canonical().to_string(),
        Origin::Socket(_) | Origin::Tcp { .. } => user_name(user),
    };

    let Some(header) = headers.get(AUTHORIZATION) else {
        let is_ours =
            user.is_some_and(|user| [0, rustix::process::geteuid().as_raw()].contains(&user));
        return match origin {
            Origin::Tls(_) => Err(reject(
                "authentication failed: this port requires an API token".to_owned(),
            )
            .hint(get_one)),
            Origin::Tcp { .. } if !is_ours => {
                let message = format!(
                    "access denied for {from}: this port requires an API token unless the client runs as root or as the daemon's user"
                );
                Err(reject(message)
                    .hint("use sudo or an API token, or connect to the admin socket as a member of the socket's group"))
            }
            // Local callers need no token: the socket's file permissions or the uid check above
            // have already authorized them.
            Origin::Socket(_) | Origin::Tcp { .. } => Ok((Caller { token: None }, from)),
        };
    };

    let text = header.to_str().unwrap_or_default();
    let hash = hash(
        &text
            .strip_prefix("Bearer ")
            .unwrap_or_default()
            .parse::<ApiToken>()?
            .secret,
    );

    let definitions = catalog.read();
    let found = definitions.tokens.find(&hash);
    let unknown = || {
        reject("the API token was revoked or belongs to another cluster".to_owned()).hint(get_one)
    };
    let (name, grant) = found.ok_or_else(unknown)?;
    if grant.expires <= Clock::wall() {
        return Err(reject(format!("token {name} expired at {}", grant.expires)).hint(get_one));
    }
    if !definitions.tokens.is_valid(grant, Clock::wall()) {
        return Err(unknown());
    }

    let token = Some((name.clone(), Arc::clone(grant)));
    Ok((Caller { token }, format!("token {name} from {from}")))
}

/// Resolves a uid for display. The blocking read is cheap because `/etc/passwd` stays in the page
/// cache.
fn user_name(user: Option<u32>) -> String {
    let Some(id) = user.map(|id| id.to_string()) else {
        return "an unknown user".to_owned();
    };
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let line = users
        .lines()
        .find(|line| line.split(':').nth(2) == Some(&id));
    format!(
        "user {}",
        line.and_then(|line| line.split(':').next()).unwrap_or(&id)
    )
}
