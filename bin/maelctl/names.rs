//! Shell completion of resource names. Queries the node, and offers nothing on timeout.

use std::time::Duration;

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use maelstrom_admin::api::List;
use maelstrom_admin::client::{Client, ClientError, Target};

use crate::config::ClientConfig;

/// Environment variable through which a shell requests completions.
pub(crate) const COMPLETE_ENV_VAR: &str = "MAELCTL_COMPLETE";

/// Query timeout; slower completion feels unresponsive.
const QUERY_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) fn components() -> ArgValueCandidates {
    names(Client::components, |component| component.name)
}

pub(crate) fn projects() -> ArgValueCandidates {
    names(Client::projects, |project| project.name)
}

pub(crate) fn sources() -> ArgValueCandidates {
    names(Client::sources, |source| source.name)
}

pub(crate) fn settings() -> ArgValueCandidates {
    names(Client::settings, |setting| setting.name)
}

pub(crate) fn alerts() -> ArgValueCandidates {
    names(Client::alerts, |alert| alert.name)
}

pub(crate) fn certificates() -> ArgValueCandidates {
    names(Client::certificates, |certificate| certificate.name)
}

pub(crate) fn nodes() -> ArgValueCandidates {
    names(Client::nodes, |node| node.name)
}

pub(crate) fn volumes() -> ArgValueCandidates {
    names(Client::volumes, |volume| volume.name)
}

pub(crate) fn queues() -> ArgValueCandidates {
    names(Client::queues, |queue| queue.name)
}

pub(crate) fn instances() -> ArgValueCandidates {
    names(
        async |client| client.instances(None).await,
        |instance| instance.id,
    )
}

fn names<T: 'static>(
    list: impl AsyncFn(&Client) -> Result<List<T>, ClientError> + Send + Sync + 'static,
    name: fn(T) -> String,
) -> ArgValueCandidates {
    ArgValueCandidates::new(move || {
        let items = fetch_items(&list).unwrap_or_default().into_iter();
        items.map(name).map(CompletionCandidate::new).collect()
    })
}

fn fetch_items<T>(list: impl AsyncFn(&Client) -> Result<List<T>, ClientError>) -> Option<Vec<T>> {
    // The command line is not parsed during completion, so `--node` has no effect here.
    let token = std::env::var("MAEL_TOKEN").ok();
    let nodes: Option<Vec<Target>> = std::env::var("MAEL_NODE")
        .unwrap_or_default()
        .split_terminator(',')
        .map(|target| target.parse().ok())
        .collect();
    let ClientConfig { nodes, token, .. } =
        ClientConfig::choose(None, &nodes?, token.as_deref()).ok()?;

    // Skip completion over ssh: the login is too slow and may prompt for a password.
    if nodes.iter().any(|node| matches!(node, Target::Ssh { .. })) {
        return None;
    }

    let client = Client::new(nodes, token.as_deref()).ok()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let response =
        runtime.block_on(async { tokio::time::timeout(QUERY_TIMEOUT, list(&client)).await });
    runtime.shutdown_background();
    Some(response.ok()?.ok()?.items)
}
