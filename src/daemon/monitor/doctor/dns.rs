//! Checks that the hostnames of routes lead to this cluster.
//!
//! Nodes do not know their public addresses behind NAT or a load balancer, so each address is asked
//! for the tag of the node that serves it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use http::header::HOST;
use http_body_util::{BodyExt as _, Limited};
use maelstrom_admin::api::{CheckKind, CheckResult, NodeView};
use maelstrom_catalog::Catalog;
use maelstrom_pki::certificates;
use maelstrom_proxy::ingress::{HEALTH, node_tag};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use url::Url;

use super::{Finding, PROBE_TIMEOUT};
use crate::context::http_client;
use crate::pki::acme::precheck::{self, PrecheckError};

/// The time for all hosts, within the admin API's request deadline.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENT_HOSTS: usize = 16;
const TAG_MAX: usize = 64;

const FIX_RECORDS: &str =
    "point all A and AAAA records of the hostname at running nodes, or at their load balancer";
const FIX_RESOLVER: &str = "check the node's DNS resolver, and try again";

/// Checks each hostname. Clients are expected to send plain HTTP requests to `port`.
pub(crate) async fn check(catalog: &Catalog, port: u16, nodes: &[NodeView]) -> Vec<CheckResult> {
    let example = |host: &str| host.replace('*', "wildcard-check");
    let hosts: Vec<_> = catalog
        .read()
        .sources
        .enabled_hosts()
        .map(example)
        .collect();
    // Names that cannot have a certificate, such as `app.localhost`, are not in DNS either.
    let hosts = certificates::wanted(hosts.iter().map(String::as_str), &BTreeMap::new());

    let permits = &Semaphore::new(CONCURRENT_HOSTS);
    let checks = hosts.into_iter().map(|host| async move {
        let check = async {
            let _permit = permits.acquire().await;
            check_host(&host, port, nodes).await
        };
        let finding = timeout(TOTAL_TIMEOUT, check).await;
        finding
            .unwrap_or_else(|_| Finding::unknown("the DNS check timed out", FIX_RESOLVER))
            .about(CheckKind::Dns, &host)
    });
    join_all(checks).await
}

async fn check_host(host: &str, port: u16, nodes: &[NodeView]) -> Finding {
    let addresses = match precheck::resolve(host, port).await {
        Ok(addresses) => addresses.into_iter().collect(),
        Err(PrecheckError::NoAddress(_)) => BTreeSet::new(),
        Err(error) => return Finding::unknown(error.to_string(), FIX_RESOLVER),
    };

    let checks = addresses
        .into_iter()
        .map(|address| check_address(host, address, nodes));
    let mut findings = join_all(checks).await;

    let worst = findings.iter().map(|finding| finding.state).max();
    findings.retain(|finding| Some(finding.state) == worst);
    let merged = findings.into_iter().reduce(|mut all, next| {
        all.detail = format!("{}, {}", all.detail, next.detail);
        all
    });
    merged.unwrap_or_else(|| Finding::failed("the hostname does not resolve", FIX_RECORDS))
}

async fn check_address(host: &str, address: SocketAddr, nodes: &[NodeView]) -> Finding {
    let ip = address.ip();
    // A load balancer listens on the standard port instead of the node's.
    let targets = BTreeSet::from([address, SocketAddr::new(ip, 80)]);
    let requests = targets
        .into_iter()
        .map(|target| fetch_tag(format!("http://{target}"), host));
    let mut responses: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    // A CDN redirects to HTTPS without contacting a node.
    if responses.iter().any(|(status, _)| status.is_redirection()) {
        responses.extend(fetch_tag(format!("https://{host}"), host).await);
    }

    let has_responded = |node: &&NodeView| {
        let tag = node.id.parse().map(node_tag);
        tag.is_ok_and(|tag| responses.iter().any(|(_, body)| *body == tag))
    };
    if let Some(node) = nodes.iter().find(has_responded) {
        return Finding::ok(format!("{ip} reaches {}", node.name));
    }
    match responses.last() {
        Some((status, _)) => Finding::failed(
            format!(
                "{ip} reaches a server outside this cluster (HTTP {})",
                status.as_u16()
            ),
            FIX_RECORDS,
        ),
        // Many routers lack hairpin NAT, so clients may still get through.
        None => Finding::unknown(
            format!("no response from {address}"),
            &format!(
                "{FIX_RECORDS}, and open the HTTP port in the firewall; if the nodes are behind NAT, test the hostname from an external network"
            ),
        ),
    }
}

async fn fetch_tag(origin: String, host: &str) -> Option<(StatusCode, String)> {
    let url = Url::parse(&format!("{origin}{HEALTH}?tag")).ok()?;
    let client = if url.scheme() == "https" {
        http_client::for_url(&url, None).await
    } else {
        http_client::direct()
    };
    let request = client.ok()?.get(url).header(HOST, host);
    let response = request.timeout(PROBE_TIMEOUT).send().await.ok()?;
    let status = response.status();
    let body = Limited::new(reqwest::Body::from(response), TAG_MAX)
        .collect()
        .await
        .unwrap_or_default()
        .to_bytes();
    Some((status, String::from_utf8_lossy(&body).into_owned()))
}
