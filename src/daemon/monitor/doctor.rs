//! The checks of `maelctl doctor` that each node runs on itself. The submodules have those that
//! run once for the cluster.

pub(crate) mod cluster;
pub(crate) mod dns;

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_admin::api::{CheckKind, CheckResult, CheckState, Open};
use maelstrom_io::disk::on_disk;
use maelstrom_model::alert::ProblemKind;
use maelstrom_model::units::round_bytes;
use maelstrom_runtime::docker::DockerRuntime;
use maelstrom_runtime::volume::StagingMethod;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::local::CLOCK_TOLERANCE_MS;
use super::nodes::LocalNode;
use crate::agent::Agent;
use crate::agent::seeds::VolumeError;
use crate::cluster::Cluster;
use crate::cluster::rpc::{Rpc, RpcResult};
use crate::config::RuntimeChoice;

/// Allows for several retransmissions of a lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The growth of its volumes, in percent, for which a node without reflinks should have space.
const GROWTH_PERCENT: u64 = 25;

/// The outcome of a check with its details and, unless it passed, a remedy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Finding {
    state: CheckState,
    detail: String,
    remedy: Option<String>,
}

impl Finding {
    fn ok(detail: impl Into<String>) -> Self {
        Self {
            state: CheckState::Ok,
            detail: detail.into(),
            remedy: None,
        }
    }

    fn skipped(detail: &str) -> Self {
        Self {
            state: CheckState::Skipped,
            ..Self::ok(detail)
        }
    }

    fn failed(detail: impl Into<String>, remedy: &str) -> Self {
        Self {
            state: CheckState::Failed,
            detail: detail.into(),
            remedy: Some(remedy.to_owned()),
        }
    }

    fn unknown(detail: impl Into<String>, remedy: &str) -> Self {
        Self {
            state: CheckState::Unknown,
            ..Self::failed(detail, remedy)
        }
    }

    fn about(self, check: impl Into<Open<CheckKind>>, subject: &str) -> CheckResult {
        CheckResult {
            check: check.into(),
            subject: subject.to_owned(),
            state: self.state.into(),
            detail: self.detail,
            remedy: self.remedy,
        }
    }
}

/// Checks the node's connectivity, clock, Docker engine and disks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Diagnose;

impl Rpc for Diagnose {
    const METHOD: &'static str = "diagnose";
    const TIMEOUT: Duration = PROBE_TIMEOUT.saturating_mul(2);
    type Response = Vec<(CheckKind, Finding)>;
    type State = LocalNode;

    async fn handle(self, node: Arc<LocalNode>) -> RpcResult<Self> {
        let staging = timeout(PROBE_TIMEOUT, staging(&node.monitor.agent));
        let (udp, docker, disk, staging) = tokio::join!(
            udp(&node.monitor.context.cluster),
            docker(&node),
            disk(&node),
            staging
        );
        let staging = staging
            .ok()
            .and_then(Result::ok)
            .unwrap_or_else(|| Finding::skipped("the node cannot access volumes"));

        Ok(vec![
            (CheckKind::Udp, udp),
            // Measured last, so that handshakes do not distort the round trips.
            (CheckKind::Clock, clock(&node).await),
            (CheckKind::Docker, docker),
            (CheckKind::Disk, disk),
            (CheckKind::Snapshots, staging),
        ])
    }
}

async fn udp(cluster: &Cluster) -> Finding {
    let peers = cluster.live_peers();
    if peers.is_empty() {
        return Finding::skipped("no other node is reachable");
    }

    let pings = peers.into_iter().map(|peer| async move {
        let result = cluster
            .transport
            .ping(peer.node, peer.address, PROBE_TIMEOUT)
            .await;
        let name = cluster.name(peer.node);
        result
            .err()
            .map(|error| format!("{name} at {} ({error})", peer.address))
    });
    let failures: Vec<_> = join_all(pings).await.into_iter().flatten().collect();

    if failures.is_empty() {
        return Finding::ok("all online nodes are directly reachable");
    }
    Finding::failed(
        format!("no direct connection to {}", failures.join(", ")),
        "allow UDP to these addresses in the host and cloud firewalls, or correct `advertise` in \
         maelstrom.toml; until then, traffic must be relayed through another node",
    )
}

async fn clock(node: &LocalNode) -> Finding {
    if node.monitor.context.cluster.live_peers().is_empty() {
        return Finding::skipped("no other node to compare clocks with");
    }
    let Some(skew) = node.monitor.clock_skew().await else {
        return Finding::unknown(
            "timed out querying the clocks of other nodes",
            "check that firewalls allow UDP between the nodes, then try again",
        );
    };

    let detail = format!("clock offset from other nodes: {skew:+} ms");
    if skew.saturating_abs() > CLOCK_TOLERANCE_MS {
        return Finding::failed(
            detail,
            "enable NTP on the node: `sudo timedatectl set-ntp true`",
        );
    }
    Finding::ok(detail)
}

async fn docker(node: &LocalNode) -> Finding {
    if node.config.runtime == RuntimeChoice::Process {
        return Finding::skipped("the node is configured to run host processes");
    }

    let remedy =
        "on the node, check `journalctl -u docker` and run `sudo systemctl restart docker`";
    match timeout(
        PROBE_TIMEOUT,
        DockerRuntime::ping(node.config.docker_host.as_deref()),
    )
    .await
    {
        Ok(Ok(())) => Finding::ok("Docker is responding"),
        Ok(Err(error)) => Finding::failed(error.to_string(), remedy),
        Err(_) => Finding::failed("Docker is not responding", remedy),
    }
}

async fn disk(node: &LocalNode) -> Finding {
    let disks = node.monitor.disks();
    if let Some(warning) = disks.warning() {
        let runbook = ProblemKind::Disk.runbook_command();
        return Finding::failed(warning, &format!("free up disk space; see `{runbook}`"));
    }

    // A read-only or hung disk can have plenty of free space.
    let path = node.config.data_dir.join("doctor.tmp");
    let write = on_disk(move || {
        let mut file = std::fs::File::create(&path)?;
        // A concurrent check may have removed it already.
        let _ = std::fs::remove_file(&path);
        file.write_all(b"test").and_then(|()| file.sync_data())
    });

    let remedy = "on the node, check `df -h`, `df -i` and `sudo dmesg` for a full or failing disk";
    match (
        timeout(PROBE_TIMEOUT, write).await.ok().flatten(),
        disks.data,
    ) {
        (Some(Err(error)), _) => Finding::failed(
            format!("cannot write to the data directory: {error}"),
            remedy,
        ),
        (None, _) => Finding::unknown("a test write to the data directory timed out", remedy),
        (Some(Ok(())), None) => Finding::unknown("cannot determine free disk space", remedy),
        (Some(Ok(())), Some(data)) => {
            let free = data.free().min(disks.docker.unwrap_or(data).free());
            Finding::ok(format!("writable, {} free", round_bytes(free)))
        }
    }
}

/// Reports how volumes are staged for snapshots, and whether the space for their copies runs out.
async fn staging(agent: &Agent) -> Result<Finding, VolumeError> {
    let copier = agent.copier()?;
    if copier.staging_method().await? == StagingMethod::Reflink {
        return Ok(Finding::ok("volumes are cloned with reflinks"));
    }

    // The sizes come from the last snapshots, because measuring a large volume takes too long.
    let mut bytes = 0;
    let mut unstaged = 0;
    {
        let definitions = agent.context.catalog.read();
        for (volume, history) in definitions.snapshots.iter() {
            if let Some(status) = &history.status
                && status.node == agent.context.me.node
                && definitions.wants_snapshots(volume)
            {
                let is_staged = status.error.is_none() && history.current(status.epoch).is_some();
                bytes += status.bytes.unwrap_or(0);
                if !is_staged {
                    unstaged += status.bytes.unwrap_or(0);
                }
            }
        }
    }

    let spare = copier.spare_space().await?;
    let detail = format!(
        "volumes are copied, because the file system has no reflinks: {} of copies, {} to spare",
        round_bytes(bytes),
        round_bytes(spare)
    );

    // Growth takes space in both the volume and its copy.
    if spare < unstaged + 2 * bytes * GROWTH_PERCENT / 100 {
        let remedy = "snapshots stop when a volume and its copy no longer fit; enlarge the disk, or move Docker's data root to XFS or btrfs";
        return Ok(Finding::failed(detail, remedy));
    }
    Ok(Finding::ok(detail))
}
