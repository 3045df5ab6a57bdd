//! ACME self-check: verifies that a name points at the cluster first, because failed validations
//! count against the CA's rate limits.

use std::net::SocketAddr;
use std::time::Duration;

use http::header::HOST;
use http_body_util::{BodyExt as _, Limited};
use maelstrom_proxy::ingress::CHALLENGE;
use serde::{Deserialize, Serialize};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::context::http_client::{self, ClientError};

/// Timeout for the DNS lookup and for each probe.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of addresses probed.
const ADDRESSES_MAX: usize = 50;
const MAX_RESPONSE_SIZE: usize = 16 << 10;

/// The reason a certificate authority would fail to validate a host name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PrecheckError {
    #[error(
        "no DNS record found for {0}; create an A or AAAA record that points to the cluster's nodes"
    )]
    NoAddress(String),
    #[error("DNS lookup failed for {0}")]
    DnsTimeout(String),
}

/// The result of a self-check, ordered from best to worst.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SelfCheck {
    Passed,
    /// The challenge is redirected, usually to HTTPS by a CDN. The CA follows redirects.
    Redirected,
    /// Another server responded, as the message describes.
    Failed(String),
}

/// Resolves a host name to its socket addresses.
pub(crate) async fn resolve(name: &str, port: u16) -> Result<Vec<SocketAddr>, PrecheckError> {
    match timeout(TIMEOUT, lookup_host((name, port))).await {
        Ok(Ok(addresses)) => Ok(addresses.take(ADDRESSES_MAX).collect()),
        Ok(Err(_)) => Err(PrecheckError::NoAddress(name.to_owned())),
        Err(_) => Err(PrecheckError::DnsTimeout(name.to_owned())),
    }
}

/// Requests a test challenge from each address, as the CA will. Also confirms that the name and
/// account have replicated to each node.
///
/// Unreachable addresses pass, because many routers lack hairpin NAT.
pub(crate) async fn probe(
    name: &str,
    addresses: &[SocketAddr],
    thumbprint: &str,
) -> Result<SelfCheck, ClientError> {
    let client = http_client::direct()?;
    let probe_address = async |address: SocketAddr| {
        let request = client.get(format!("http://{address}{CHALLENGE}check"));
        let response = request.header(HOST, name).send().await.ok()?;
        let status = response.status();
        let body = Limited::new(reqwest::Body::from(response), MAX_RESPONSE_SIZE)
            .collect()
            .await
            .unwrap_or_default()
            .to_bytes();
        Some(if status.is_redirection() {
            SelfCheck::Redirected
        } else if String::from_utf8_lossy(&body).contains(thumbprint) {
            SelfCheck::Passed
        } else {
            SelfCheck::Failed(format!(
                "{name} resolves to {address}, which did not serve the ACME challenge (HTTP {}); point the DNS record to a cluster node that has --https enabled",
                status.as_u16()
            ))
        })
    };

    let probes: Vec<_> = addresses
        .iter()
        .map(|address| timeout(TIMEOUT, probe_address(*address)))
        .collect();
    let responses = futures_util::future::join_all(probes).await;
    let results = responses.into_iter().filter_map(|result| result.ok()?);
    Ok(results.max().unwrap_or(SelfCheck::Passed))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_our_thumbprint_or_a_redirect_passes() {
        for (status, body, passes) in [
            (200, "check.ours", true),
            (301, "", true),
            (200, "other", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addresses = [listener.local_addr().unwrap()];
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                let response = format!("HTTP/1.0 {status} X\r\nlocation: /\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
                Ok(head)
            };
            let result = tokio::try_join!(server, probe("a.example", &addresses, "ours"));
            let (head, check) = result.unwrap();
            assert_eq!(!matches!(check, SelfCheck::Failed(_)), passes, "{check:?}");
            assert_eq!(check == SelfCheck::Redirected, status == 301);
            assert!(head.contains("host: a.example\r\n"), "{head}");
        }
    }
}
