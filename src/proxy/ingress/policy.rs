//! Enforces a source's access policy: IP allowlist, rate limit and authentication.
//!
//! Rate limits are per node. Credentials never appear in responses or logs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, header};
use maelstrom_base::id::SourceName;
use maelstrom_base::time::Mono;
use maelstrom_io::connections::ClientKey;
use maelstrom_model::source::RateLimit;
use maelstrom_router::RouteTarget;
use parking_lot::Mutex;

use super::Server;
use super::htpasswd::{self, LoginError, Verifier};
use super::login_file;
use crate::ingress::error_response::RequestRejection;

/// Maximum number of clients tracked by the rate limiter (about 100 bytes each).
const CLIENTS_MAX: usize = 100_000;

/// GCRA rate limiter. Stores, per source and client, the time at which the allowance is fully
/// replenished.
#[derive(Debug, Default)]
pub(super) struct RateLimiter(Mutex<RateLimiterState>);

#[derive(Debug, Default)]
struct RateLimiterState {
    full_at: BTreeMap<(ClientKey, Option<SourceName>), Mono>,
    /// The entry count that triggers a sweep of old entries.
    sweep_at: usize,
}

impl RateLimiter {
    /// Counts a request. Returns the retry delay as the error if rate limited.
    fn count(
        &self,
        key: (ClientKey, Option<SourceName>),
        rate: RateLimit,
        now: Mono,
    ) -> Result<(), Duration> {
        let mut all = self.0.lock();
        if all.full_at.len() >= all.sweep_at {
            all.full_at.retain(|_, at| *at > now);
            if all.full_at.len() > CLIENTS_MAX / 2 {
                // Fail open to bound memory; resets every client's limit.
                all.full_at.clear();
            }
            all.sweep_at = (all.full_at.len() * 2).max(1024);
        }

        let full_at = all.full_at.entry(key).or_default();
        let next = now.max(*full_at).after(rate.period / rate.requests.get());
        if next.since(now) > rate.period {
            return Err(next.since(now) - rate.period);
        }
        *full_at = next;
        Ok(())
    }
}

/// Checks the IP allowlist and the rate limit. This precedes authentication to slow brute-force
/// attacks. Omit `rates` if the request was already counted.
pub(super) fn check_client(
    server: &Server,
    rates: Option<&RateLimiter>,
    target: &RouteTarget,
    address: IpAddr,
) -> Result<(), RequestRejection> {
    let Some(policy) = &target.guards else {
        return Ok(());
    };

    let is_allowed = policy
        .allow
        .iter()
        .any(|network| network.contains(&address.to_canonical()));
    if !is_allowed && !policy.allow.is_empty() {
        return Err(RequestRejection::Forbidden);
    }

    if let Some((rate, rates)) = policy.rate.zip(rates) {
        let client = address.into();
        let now = server.forwarder.admission().now();
        if let Err(wait) = rates.count((client, target.source.clone()), rate, now) {
            server.limited(
                client,
                "exceeded a route's rate limit; rejecting requests with 429",
            );
            return Err(RequestRejection::RateLimited(wait));
        }
    }
    Ok(())
}

/// Checks basic and bearer authentication.
pub(super) async fn check_credentials(
    server: &Server,
    passwords: &Verifier,
    target: &RouteTarget,
    address: IpAddr,
    headers: &HeaderMap,
) -> Result<(), RequestRejection> {
    let Some(policy) = &target.guards else {
        return Ok(());
    };
    let basic = policy.basic_auth.as_ref();
    let bearer = policy.bearer_auth.as_ref();
    if basic.is_none() && bearer.is_none() {
        return Ok(());
    }

    let settings = server.options.settings.as_ref();
    let setting = |name: Option<_>| settings?.setting(&target.component, name?);
    if let Some(token) = credentials(headers, "bearer")
        && let Some(tokens) = setting(bearer)
        && login_file::has_token(&tokens, token.as_bytes())
    {
        return Ok(());
    }

    if let Some(encoded) = credentials(headers, "basic")
        && let Ok(login) = BASE64_STANDARD.decode(encoded)
        && let Some(users) = setting(basic)
    {
        match passwords.verify(address.into(), &users, &login).await {
            Ok(()) => return Ok(()),
            Err(LoginError::Invalid) => {}
            Err(LoginError::Busy) => return Err(RequestRejection::RateLimited(htpasswd::WAIT_MAX)),
        }
    }

    Err(RequestRejection::Unauthorized(match basic {
        Some(_) => "Basic realm=\"Login\", charset=\"UTF-8\"",
        None => "Bearer",
    }))
}

/// Extracts the credentials for `scheme` from `Authorization`.
fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (found, rest) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then(|| rest.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_burst_and_refills_gradually() {
        let rates = RateLimiter::default();
        let rate = RateLimit::parse("4/s").expect("a rate");
        let count = |client: u8, millis: u64| {
            let client = IpAddr::from([192, 0, 2, client]).into();
            rates.count((client, None), rate, Mono(millis * 1_000_000))
        };
        assert!((0..4).all(|_| count(1, 0).is_ok()));
        assert_eq!(count(1, 0), Err(Duration::from_millis(250)));
        assert_eq!(count(2, 0), Ok(()));
        assert_eq!(count(1, 250), Ok(()));
        assert!(count(1, 250).is_err());
    }
}
