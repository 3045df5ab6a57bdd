//! Handlers to create, list and revoke admin API tokens.

use std::time::Duration;

use axum::extract::State;
use maelstrom_admin::api::{ApiError, ApiToken, List, Role, TokenSpec, TokenView, rfc3339};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::check_name;
use maelstrom_io::clock::Clock;
use maelstrom_model::address::parse_host;
use maelstrom_registry::rows::tokens::{self, TokenGrant};
use maelstrom_transport::token::Secret;
use maelstrom_transport::trust::api_certificate;

use super::nodes::all_nodes;
use super::{ApiResult, ApiState, access};
use crate::config::host_port;
use crate::context::event_log::AUTHOR;

/// Allowed token lifetimes.
const LIFETIME_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(10 * 365 * 24);

/// Maximum name patterns per token.
const PATTERNS_MAX: usize = 64;
const ADDRESSES_MAX: usize = 5;

/// Lists API tokens.
#[utoipa::path(get, path = "/v1/tokens", responses((status = 200, body = List<TokenView>)))]
pub(super) async fn list_tokens(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<TokenView>> {
    let definitions = context.catalog.read();
    Ok(context.list(
        definitions
            .tokens
            .0
            .iter()
            .map(|(name, grant)| TokenView {
                expired: !definitions.tokens.is_valid(grant, Clock::wall()),
                ..view(name, grant)
            })
            .collect(),
    ))
}

/// Creates an API token. The token's value is returned only in this response.
#[utoipa::path(post, path = "/v1/tokens/{name}", request_body = TokenSpec, responses((status = 200, body = TokenView)))]
pub(super) async fn create_token(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<TokenView> {
    let spec: TokenSpec = document.read()?;
    check(&name, &spec)?;

    let mut addresses = spec.addresses;
    if addresses.is_empty() {
        addresses.extend(
            all_nodes(&context)
                .await?
                .into_iter()
                .filter_map(|node| node.api)
                .take(ADDRESSES_MAX),
        );
    }

    let newest = Secret::from_bytes(context.catalog.cluster_key.keyring.borrow().newest().secret);
    let token = ApiToken {
        secret: *Secret::generate().map_err(ApiError::internal)?.as_bytes(),
        authority: api_certificate(&newest).map_err(ApiError::internal)?.0,
        addresses,
    };

    let created = Clock::wall();
    let expires = created.after(Duration::from_millis(spec.valid_ms));
    let caller = access::Caller::current()?;
    let parent = caller.grant();
    let grant = TokenGrant {
        hash: access::hash(&token.secret),
        role: spec.role,
        only: spec.only,
        is_privileged: spec.privileged,
        created,
        expires: parent.map_or(expires, |parent| parent.expires.min(expires)),
        by: AUTHOR.try_with(Clone::clone).unwrap_or_default(),
        parent: parent.map(|parent| parent.hash.clone()),
    };

    let view = TokenView {
        token: Some(token.to_string()),
        ..view(&name, &grant)
    };
    context.edit(tokens::create(name, grant)).await?;
    Ok(Json(view))
}

/// Revokes an API token and disconnects its clients. If the revoked token was used to create other
/// API tokens, those tokens are revoked too. A node that is cut off by a network partition accepts
/// a revoked token until the node reconnects to the cluster. Returns `null` for a token that only a
/// newer version can read.
#[utoipa::path(delete, path = "/v1/tokens/{name}", responses((status = 200, body = Option<TokenView>)))]
pub(super) async fn revoke_token(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
) -> ApiResult<Option<TokenView>> {
    let view = {
        let all = &context.catalog.read().tokens;
        all.0.get(&name).map(|grant| TokenView {
            also_revoked: all.created_with(&name),
            ..view(&name, grant)
        })
    };
    context.edit(tokens::revoke(name.clone())).await?;
    Ok(Json(view))
}

fn check(name: &str, spec: &TokenSpec) -> Result<(), ApiError> {
    check_name(name).map_err(|error| ApiError::invalid(format!("name {name:.80?} {error}")))?;

    let is_pattern =
        |text: &&String| *text == "*" || check_name(text.strip_suffix('*').unwrap_or(text)).is_ok();
    let is_host = |text: &&String| parse_host(text).is_ok_and(|host| host == **text);
    let takes_hosts = spec.role == Role::Certificates;

    let problem = if takes_hosts && let Some(invalid) = spec.only.iter().find(|text| !is_host(text))
    {
        format!("token scope (--only): `{invalid:.80}` is not a lowercase hostname or `*.DOMAIN`")
    } else if !takes_hosts && let Some(invalid) = spec.only.iter().find(|text| !is_pattern(text)) {
        format!(
            "token scope (--only): invalid pattern `{invalid:.80}`: expected a name, or a prefix such as `shop-*`"
        )
    } else if spec.only.len() > PATTERNS_MAX {
        format!(
            "token scope (--only): too many patterns ({}); the limit is {PATTERNS_MAX}",
            spec.only.len()
        )
    } else if spec.role == Role::Admin && !spec.only.is_empty() {
        "token scope (--only): admin tokens cannot be scoped; use the `deploy` or `view` role"
            .to_owned()
    } else if spec.privileged && spec.role != Role::Deploy {
        "--privileged applies only to the `deploy` role".to_owned()
    } else if !LIFETIME_RANGE.contains(&Duration::from_millis(spec.valid_ms)) {
        "the token lifetime must be between 1s and 3650d".to_owned()
    } else if spec.addresses.len() > ADDRESSES_MAX
        || spec
            .addresses
            .iter()
            .any(|address| address.contains(',') || host_port(address).is_err())
    {
        format!("addresses: expected at most {ADDRESSES_MAX} addresses of the form HOST:PORT")
    } else {
        return Ok(());
    };
    Err(ApiError::invalid(problem))
}

fn view(name: &str, grant: &TokenGrant) -> TokenView {
    TokenView {
        name: name.to_owned(),
        role: grant.role.into(),
        only: grant.only.clone(),
        privileged: grant.is_privileged,
        created_at: rfc3339(grant.created),
        created_by: grant.by.clone(),
        expires_at: rfc3339(grant.expires),
        expired: grant.expires <= Clock::wall(),
        token: None,
        also_revoked: Vec::new(),
    }
}
