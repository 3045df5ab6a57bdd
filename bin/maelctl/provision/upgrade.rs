//! `maelctl cluster upgrade`: a rolling change of the package or the configuration, with a health
//! check around each node.

use std::collections::BTreeMap;

use maelstrom_admin::api::{NodeView, Overview, Verdict};
use maelstrom_base::text::Join;

use super::config::{self, NodeConfig};
use super::host::Host;
use super::package::Package;
use super::plan::{Plan, PlanOptions, SETTLE_MS, check_nodes, is_up};
use super::release::{self, OWN_VERSION};
use crate::context::Context;
use crate::exit::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cluster upgrade\n  maelctl cluster upgrade --package maelstrom.deb\n  maelctl cluster upgrade --set 'api=[::]:8374'\n",
    after_help = "Instances keep running while each daemon reloads. The command checks the cluster's health \
                  before and after each node, and stops at the first failure. Repeat the command to resume. \
                  The context must contain an SSH address for every node."
)]
pub(crate) struct Args {
    /// Path or HTTPS URL of the Maelstrom .deb package (repeatable, one per CPU architecture)
    /// [default: download the version of maelctl; with --set, keep the installed package]
    #[arg(long, value_name = "FILE|URL")]
    package: Vec<String>,
    /// Set a key of the node configuration on every node (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = config::cluster_option)]
    set: Vec<(String, String)>,
    /// Ignore existing problems, allow a downgrade, and skip unreachable nodes (exit code 9). New
    /// problems still stop the upgrade
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    options: PlanOptions,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let member = super::find_member(&super::ssh_targets(context)).await?;
    let mut nodes = member.client.nodes().await?.items;
    let hosts = probe_members(&member, &nodes, context).await;
    let mut skipped = nodes.clone();
    skipped.retain(|node| {
        !hosts
            .iter()
            .any(|host| host.node.as_ref() == Some(&node.id))
    });

    let known = open_problems(&member.client.overview().await?);
    if !args.force {
        check_none_skipped(&skipped, Exit::Conflict)?;
        check_no_problems(&known).map_err(|failure| {
            failure
                .hint("run `maelctl status` for details, or add --force to skip the health check")
        })?;
    }

    let mut packages = Package::load(&args.package, &member).await?;
    if packages.is_empty() && args.set.is_empty() {
        release::download_missing(&mut packages, OWN_VERSION, &hosts, context).await?;
    }

    let mut plans = Vec::new();
    for host in &hosts {
        let config = NodeConfig::new(&args.set);
        if packages.is_empty() {
            plans.push(Plan::new(host, None, config));
            continue;
        }

        let package = Package::select(&packages, host)?;
        let call = ["is_downgrade", package.version.as_str()];
        if !args.force && !host.run("compare versions", &call, &[]).await?.is_empty() {
            let message = format!(
                "{}: package version {} is older than the installed version",
                host.target, package.version
            );
            return Err(Failure::new(Exit::Conflict, message).hint("add --force to downgrade"));
        }
        plans.push(Plan::new(host, Some(package), config));
    }

    if !args.options.confirm(&plans, context)? {
        return Ok(());
    }

    nodes.retain(is_up);
    let check_health = async |host: &Host, nodes: &[NodeView]| -> Result<(), Failure> {
        check_nodes(host, nodes, SETTLE_MS).await?;
        let overview = host.client.overview().await?;
        let verdict = overview.health.verdict.known().unwrap_or_default();
        if verdict == Verdict::Unknown && !args.force {
            return Err(Failure::new(Exit::HealthUnknown, overview.health.summary));
        }
        let mut problems = open_problems(&overview);
        problems.retain(|key, _| !known.contains_key(key));
        check_no_problems(&problems)
    };

    args.options
        .retry(async || check_health(&member, &nodes).await)
        .await?;
    for plan in &plans {
        let target = &plan.host.target;
        let stopped = |failure: Failure| {
            failure.hint(format!(
                "the upgrade stopped at {target}; see `maelctl status` and `journalctl -u \
                 maelstrom` on that host. Rerun the command to resume"
            ))
        };

        let node = plan.apply(&args.options, context).await.map_err(stopped)?;
        skipped.retain(|skipped| skipped.id != node.id);
        nodes.push(node.clone());

        context.print_status(&format!("{target}: checking cluster health"));
        args.options
            .retry(async || check_health(plan.host, &nodes).await)
            .await
            .map_err(stopped)?;
        super::report(&node, context)?;
    }

    check_none_skipped(&skipped, Exit::Partial)
}

/// Returns the context's hosts that are members, starting with any whose upgrade failed.
async fn probe_members(member: &Host, nodes: &[NodeView], context: &Context) -> Vec<Host> {
    let mut hosts = Vec::<Host>::new();
    // A daemon that was stopped on purpose must not be started.
    let is_member = |host: &Host| match &host.node {
        Some(id) => nodes.iter().any(|node| node.id == *id),
        None => host.cluster == member.cluster && host.is_pending,
    };
    for target in super::ssh_targets(context) {
        match Host::probe(target).await {
            Ok(host) if is_member(&host) => hosts.push(host),
            Ok(_) => context.print_status(&format!(
                "warning: skipping {target}, which is not a running node of this cluster"
            )),
            Err(failure) => context.print_status(&format!("warning: {}", failure.message)),
        }
    }
    hosts.sort_by_key(|host| !host.is_pending);
    hosts
}

/// The titles of the open problems, by key.
fn open_problems(overview: &Overview) -> BTreeMap<String, String> {
    let open = overview
        .problems
        .values()
        .filter(|problem| problem.until.is_none());
    open.map(|problem| (problem.key.clone(), problem.title.clone()))
        .collect()
}

fn check_no_problems(problems: &BTreeMap<String, String>) -> Result<(), Failure> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Unhealthy, "the cluster is unhealthy")
        .details(problems.values().cloned().collect()))
}

fn check_none_skipped(nodes: &[NodeView], exit: Exit) -> Result<(), Failure> {
    if nodes.is_empty() {
        return Ok(());
    }
    let names = nodes.iter().map(|node| node.name.as_str()).join(", ");
    Err(Failure::new(
        exit,
        format!("cannot upgrade {names}: the node is down, or the current maelctl context has no reachable SSH address for the node"),
    )
    .hint(
        "start the node, or save its SSH address with `maelctl node add ssh://USER@HOST`. To skip \
         unreachable nodes, add --force. If a node is permanently lost, run `maelctl node rm`",
    ))
}
