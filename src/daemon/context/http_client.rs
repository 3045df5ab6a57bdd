//! The HTTP client for requests that leave the cluster: alert receivers and certificate authorities.

use std::error::Error;
use std::io;
use std::sync::Arc;

use hyper_rustls::ConfigBuilderExt as _;
use maelstrom_io::disk::on_disk;
use reqwest::{Client, ClientBuilder, redirect};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use url::{Host, Url};

/// An error from building an HTTP client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error("{0}; install the ca-certificates package")]
    SystemRoots(io::Error),
    #[error("this node is shutting down")]
    Stopping,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Build(#[from] reqwest::Error),
}

/// Builds a client for `url` that trusts `roots`, or else the system's root certificates. Honors
/// proxy environment variables, except for loopback. The caller must apply timeouts.
pub(crate) async fn for_url(
    url: &Url,
    roots: Option<Vec<CertificateDer<'static>>>,
) -> Result<Client, ClientError> {
    let is_https = url.scheme() == "https";
    let tls = if is_https {
        on_disk(move || config(roots.as_deref())).await
    } else {
        Some(config(Some(&[])))
    };

    let mut builder = builder(tls.ok_or(ClientError::Stopping)??).https_only(is_https);
    if is_loopback(url) {
        builder = builder.no_proxy();
    }
    Ok(builder.build()?)
}

/// A plain HTTP client that never uses a proxy.
pub(crate) fn direct() -> Result<Client, ClientError> {
    Ok(builder(config(Some(&[]))?).no_proxy().build()?)
}

fn builder(tls: ClientConfig) -> ClientBuilder {
    Client::builder()
        .tls_backend_preconfigured(tls)
        .redirect(redirect::Policy::none())
        .user_agent(concat!("maelstrom/", env!("CARGO_PKG_VERSION")))
}

fn is_loopback(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
        Host::Ipv4(ip) => ip.is_loopback(),
        Host::Ipv6(ip) => ip.to_canonical().is_loopback(),
    })
}

/// Builds a client config that trusts `roots`, or else the system roots, which are read from disk.
fn config(roots: Option<&[CertificateDer<'static>]>) -> Result<ClientConfig, ClientError> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?;
    let builder = match roots {
        Some(roots) => {
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots.iter().cloned());
            builder.with_root_certificates(store)
        }
        None => builder
            .with_native_roots()
            .map_err(ClientError::SystemRoots)?,
    };
    Ok(builder.with_no_client_auth())
}

/// The message of the root cause, which is the most specific error in the chain.
pub(crate) fn cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    format!("{:.300}", error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_hosts_bypass_the_proxy() {
        let check = |host| is_loopback(&format!("http://{host}:1/").parse().unwrap());
        for host in [
            "LOCALHOST",
            "a.localhost.",
            "127.0.0.9",
            "[::1]",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(check(host), "{host}");
        }
        for host in ["localhost.example", "notlocalhost", "10.0.0.1"] {
            assert!(!check(host), "{host}");
        }
    }
}
