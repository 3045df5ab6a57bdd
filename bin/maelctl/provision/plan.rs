//! The changes to one host, which are shown before they are applied.

use std::time::Duration;

use maelstrom_admin::api::{NodeState, NodeView};

use super::config::NodeConfig;
use super::host::Host;
use super::package::Package;
use crate::cli::{self, Confirmation};
use crate::context::Context;
use crate::exit::{Exit, Failure};

/// A reloaded node is excluded from the quorum for ten seconds, so the next reload must wait.
pub(super) const SETTLE_MS: u64 = 12_000;

/// Slow enough not to flood sshd, because each poll logs in while the daemon is down.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(super) struct PlanOptions {
    #[command(flatten)]
    confirm: Confirmation,
    /// Check the hosts and show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait for each node to become healthy
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = cli::duration)]
    timeout: Duration,
}

impl PlanOptions {
    /// Shows the plans, and returns whether to apply them.
    pub(super) fn confirm(&self, plans: &[Plan<'_>], context: &Context) -> Result<bool, Failure> {
        let mut has_changes = false;
        for plan in plans {
            let steps = plan.describe();
            let summary = if steps.is_empty() { " up to date" } else { "" };
            context.print_status(&format!("{}:{summary}", plan.host.target));
            for step in steps {
                has_changes = true;
                context.print_status(&format!("  {step}"));
            }
        }

        if has_changes && !self.dry_run {
            context.require_confirmation("Apply these changes?", self.confirm.yes)?;
        }
        Ok(!self.dry_run)
    }

    /// Retries a check until it passes. A timeout returns the last failure.
    pub(super) async fn retry<T>(
        &self,
        check: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut last = Failure::new(
            Exit::Timeout,
            "timed out waiting for the node to become ready",
        );
        let attempts = async {
            loop {
                match check().await {
                    Ok(value) => return value,
                    Err(failure) => last = failure,
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(self.timeout, attempts).await;
        result.map_err(|_| last)
    }
}

pub(super) struct Plan<'a> {
    pub(super) host: &'a Host,
    package: Option<&'a Package>,
    config: NodeConfig,
    installs_docker: bool,
    /// The member that issues the join token.
    pub(super) joins: Option<&'a Host>,
    /// The lost node whose name the host takes over.
    pub(super) replaces: Option<&'a NodeView>,
}

impl<'a> Plan<'a> {
    /// Plans whatever the host lacks of the package and the configuration.
    pub(super) fn new(host: &'a Host, package: Option<&'a Package>, config: NodeConfig) -> Self {
        let option = |key: &str| {
            config
                .options
                .get(key)
                .or_else(|| host.config.options.get(key))
        };
        let needs_docker = option("runtime").is_none_or(|runtime| runtime != "process");
        Self {
            host,
            package: package.filter(|package| host.sha256.as_ref() != Some(&package.sha256)),
            installs_docker: needs_docker && !host.has_docker && option("docker_host").is_none(),
            config: config.without(&host.config),
            joins: None,
            replaces: None,
        }
    }

    /// Whether the plan starts or reloads the daemon.
    pub(super) fn activates(&self) -> bool {
        self.package.is_some()
            || self.config != NodeConfig::default()
            || self.installs_docker
            || self.joins.is_some()
            || self.host.is_pending
            || self.host.node.is_none()
    }

    fn describe(&self) -> Vec<String> {
        let mut steps = Vec::new();
        if let Some(NodeView {
            name, id, state, ..
        }) = self.replaces
        {
            steps.push(format!(
                "permanently remove the old node {name} ({id}, {state})"
            ));
        }
        steps.extend(
            self.joins
                .map(|member| format!("join the cluster through existing node {}", member.target)),
        );

        if self.installs_docker {
            steps.push("install Docker (docker.io)".to_owned());
        }
        if let Some(Package { version, .. }) = self.package {
            let old = self
                .host
                .version
                .as_ref()
                .map(|old| format!(" (replaces {old})"));
            steps.push(format!(
                "install Maelstrom {version}{}",
                old.unwrap_or_default()
            ));
        }

        if self.config.acme_root.is_some() {
            steps.push("copy the ACME root certificate".to_owned());
        }
        steps.extend(self.config.lines().iter().map(|line| format!("set {line}")));

        if self.activates() {
            let action = if self.host.node.is_some() {
                "reload"
            } else {
                "start"
            };
            steps.push(format!("{action} maelstromd"));
        }
        if !self.host.has_access {
            steps.push(
                "add the SSH user to the `maelstrom` group (grants root access to all nodes)"
                    .to_owned(),
            );
        }
        steps
    }

    /// Applies the plan, and returns the node once the SSH user can reach it without sudo.
    pub(super) async fn apply(
        &self,
        options: &PlanOptions,
        context: &Context,
    ) -> Result<NodeView, Failure> {
        let host = self.host;
        let progress = |text: &str| context.print_status(&format!("{}: {text}", host.target));
        if self.activates() {
            progress("uploading and validating the package and configuration");
            self.stage().await?;
            if let Some(member) = self.joins {
                progress("joining the cluster");
                self.join(member).await?;
            }
            if self.installs_docker {
                progress("installing Docker");
                host.run("install Docker", &["install_docker"], &[]).await?;
            }
            progress("setting up Maelstrom");
            host.run("set up Maelstrom", &["activate"], &[]).await?;
        }

        if !host.has_access {
            host.grant_access().await?;
        }

        let node = options.retry(async || {
            let id = host.client.version().await?.node_id;
            Ok(host.client.node(&id).await?)
        });
        node.await.map_err(|failure| {
            failure.hint(format!(
                "view the daemon logs: `ssh {} sudo journalctl -u maelstrom`",
                host.target
            ))
        })
    }

    async fn stage(&self) -> Result<(), Failure> {
        let (sha256, bytes) = self
            .package
            .map(|package| (package.sha256.as_str(), package.bytes.as_slice()))
            .unwrap_or_default();
        let lines = self.config.lines();
        let mut call = vec![
            "stage",
            sha256,
            self.config.acme_root.as_deref().unwrap_or_default(),
        ];
        call.extend(lines.iter().map(String::as_str));
        self.host
            .run("validate the package and configuration", &call, bytes)
            .await
            .map(drop)
    }

    async fn join(&self, member: &Host) -> Result<(), Failure> {
        // Removing a node invalidates join tokens, so it comes first.
        if let Some(old) = self.replaces {
            // The host has lost the old node's data directory, and with it the snapshots.
            member.client.remove_node(&old.id, true).await?;
        }

        let token = member
            .run("create a join token", &["create_token"], &[])
            .await?;
        let join = self.host.run("join the cluster", &["join_cluster"], &token);
        if join.await?.is_empty() {
            return Ok(());
        }

        // The daemon's own advice also covers a lost cluster, but the member is known to run.
        let seed = member.node.as_deref().unwrap_or_default();
        Err(udp_blocked(self.host, &member.client.node(seed).await?))
    }
}

/// Checks that `host` gets a response from each of the `expected` nodes, and that those have been up
/// for `uptime_ms`.
pub(super) async fn check_nodes(
    host: &Host,
    expected: &[NodeView],
    uptime_ms: u64,
) -> Result<(), Failure> {
    let nodes = host.client.nodes().await?.items;
    for expected in expected {
        let node = nodes
            .iter()
            .find(|node| node.id == expected.id && is_up(node))
            .ok_or_else(|| udp_blocked(host, expected))?;
        if node.age_ms < uptime_ms {
            return Err(Failure::new(
                Exit::Unhealthy,
                format!(
                    "node {} is not stable yet: the daemon restarted recently",
                    node.name
                ),
            ));
        }
    }
    Ok(())
}

pub(super) fn is_up(node: &NodeView) -> bool {
    node.state == NodeState::Alive && node.answered
}

fn udp_blocked(host: &Host, NodeView { name, peer, .. }: &NodeView) -> Failure {
    let target = &host.target;
    let problem = format!("{target}: no response from node {name} at UDP address {peer}");
    Failure::other(problem).hint(
        "open the UDP port between all nodes in your firewalls, then rerun the command. If the \
         address is wrong, set `advertise` in the unreachable node's maelstrom.toml",
    )
}
