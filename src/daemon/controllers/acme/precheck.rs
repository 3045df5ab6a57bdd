//! Looks whether a name leads to the cluster, before a certificate authority is asked: it would count the failure.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::proxy::ingress::CHALLENGE;

/// For DNS, and for the answer of one address.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The most addresses that are asked, and the most bytes of an answer.
const ADDRESSES_MAX: usize = 50;
const ANSWER_MAX: u64 = 16 << 10;

/// The addresses of a name. The error is a sentence for the user.
pub(crate) async fn resolve(name: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    match timeout(TIMEOUT, lookup_host((name, port))).await {
        Ok(Ok(addresses)) => Ok(addresses.take(ADDRESSES_MAX).collect()),
        Ok(Err(_)) => Err(format!(
            "DNS has no address for {name}; point it at the nodes"
        )),
        Err(_) => Err(format!("DNS did not answer for {name}")),
    }
}

/// Asks each address for a challenge, as the CA will. This also shows that each node has heard of the name and of
/// the account.
///
/// An address that cannot be reached passes, because many routers do not let a machine reach its own public address.
/// So does a redirect, which the CA follows.
pub(crate) async fn probe(
    name: &str,
    addresses: &[SocketAddr],
    thumbprint: &str,
) -> Result<(), String> {
    let request =
        format!("GET {CHALLENGE}check HTTP/1.0\r\nHost: {name}\r\nUser-Agent: maelstrom\r\n\r\n");
    let ask = async |address: SocketAddr| {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut answer = Vec::new();
        stream
            .take(ANSWER_MAX)
            .read_to_end(&mut answer)
            .await
            .ok()?;
        let answer = String::from_utf8_lossy(&answer);
        let status: u16 = answer.split(' ').nth(1)?.parse().ok()?;
        let is_ours = answer.contains(thumbprint) || (300..400).contains(&status);
        (!is_ours).then_some((address, status))
    };
    let asked = Vec::from_iter(
        addresses
            .iter()
            .map(|address| timeout(TIMEOUT, ask(*address))),
    );
    let answers = futures_util::future::join_all(asked).await;
    match answers.into_iter().find_map(|answer| answer.ok()?) {
        Some((address, status)) => Err(format!(
            "{name} leads to {address}, where no node of this cluster with --https answers (status {status})"
        )),
        None => Ok(()),
    }
}
