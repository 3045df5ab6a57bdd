//! `maelctl node add`: joins hosts with the package and configuration of an existing node.

use std::collections::BTreeSet;

use maelstrom_admin::api::NodeView;
use maelstrom_admin::client::Target;
use maelstrom_admin::default_node_name;

use super::config::{self, NodeConfig};
use super::host::Host;
use super::package::Package;
use super::plan::{Plan, PlanOptions, SETTLE_MS, check_nodes, is_up};
use super::release;
use crate::config::Contexts;
use crate::context::Context;
use crate::exit::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node add ssh://admin@n2 ssh://admin@n3\n  maelctl node add ssh://admin@n2 --replace\n",
    after_help = "Installs Docker if needed, copies the package and the cluster-wide configuration from an \
                  existing node, joins the cluster, and adds the hosts to the context. Hosts need Debian 12, \
                  Ubuntu 24.04 or later, and the SSH user must be root or have passwordless sudo. The command is \
                  safe to repeat: for an existing member, it saves the address and applies --set."
)]
pub(crate) struct Args {
    /// Hosts to add, as `ssh://USER@HOST`
    #[arg(required = true)]
    hosts: Vec<Target>,
    /// Permanently remove a down node that has the same name as a new host, such as after a disk failure
    #[arg(long)]
    replace: bool,
    /// Path or HTTPS URL of the Maelstrom .deb package (repeatable, one per CPU architecture)
    /// [default: copy the package of an existing node, or download its version]
    #[arg(long, value_name = "FILE|URL")]
    package: Vec<String>,
    /// Set a key of the node configuration, such as `labels=zone=b` (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = config::option)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    options: PlanOptions,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut targets = super::ssh_targets(context);
    targets.sort_by_key(|target| args.hosts.contains(target));
    let member = super::find_member(&targets).await?;
    let nodes = member.client.nodes().await?.items;

    let mut hosts = Vec::new();
    for target in &args.hosts {
        let host = Host::probe(target).await?;
        if host.cluster != member.cluster && host.is_in_use() {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{target} belongs to another cluster"),
            )
            .hint(
                "nothing was changed. Check the address. If the other cluster no longer needs this \
                 host, run `sudo apt purge maelstrom` on it and retry; purging deletes the node's \
                 configuration and its data directory",
            ));
        }
        hosts.push(host);
    }

    let is_set_up = |host: &Host| {
        let is_unfinished = host.version.is_none() || (host.is_pending && host.sha256.is_none());
        host.cluster == member.cluster && !is_unfinished
    };
    let mut packages = Package::load(&args.package, &member).await?;
    if packages.is_empty() && !hosts.iter().all(is_set_up) {
        if member.sha256.is_some() {
            packages.push(Package::copy_from(&member).await?);
        }
        // The cluster's version, because only `cluster upgrade` changes that.
        let version = member.client.version().await?.version;
        let new_hosts = hosts.iter().filter(|host| !is_set_up(host));
        release::download_missing(&mut packages, &version, new_hosts, context).await?;
    }

    let mut plans = Vec::new();
    let mut names = BTreeSet::new();
    for host in &hosts {
        let mut config = NodeConfig::new(&args.set);
        let name = config
            .options
            .get("name")
            .or_else(|| host.config.options.get("name"))
            .cloned()
            .unwrap_or_else(|| default_node_name(&host.hostname));
        if is_set_up(host) {
            plans.push(Plan::new(host, None, config));
            continue;
        }

        if !names.insert(name.clone()) {
            return Err(name_in_use(host, &name));
        }
        if host.architecture != member.architecture {
            context.print_status(&format!(
                "warning: {} is {}, but {} is {}; placement ignores that, so images must support both",
                host.target, host.architecture, member.target, member.architecture
            ));
        }

        config.inherit(&member.config)?;
        let mut plan = Plan::new(host, Some(Package::select(&packages, host)?), config);
        if host.cluster != member.cluster {
            plan.joins = Some(&member);
            plan.replaces = predecessor(host, &name, &nodes, args.replace)?;
        }
        plans.push(plan);
    }

    if !args.options.confirm(&plans, context)? {
        return Ok(());
    }

    let mut peers: Vec<_> = nodes.iter().filter(|node| is_up(node)).cloned().collect();
    for plan in &plans {
        let node = plan.apply(&args.options, context).await?;

        let was_reloaded = plan.activates() && is_set_up(plan.host);
        let uptime_ms = if was_reloaded { SETTLE_MS } else { 0 };
        let connected = args.options.retry(async || {
            check_nodes(plan.host, &peers, 0).await?;
            check_nodes(&member, std::slice::from_ref(&node), uptime_ms).await
        });
        connected.await?;

        save_address(&member.target, &plan.host.target)?;
        super::report(&node, context)?;
        if plan.replaces.is_some() {
            context.print_status(
                "note: if volumes of the replaced node are not restored yet, use `maelctl volume restore VOLUME`; list them with `maelctl volume ls`",
            );
        }
        peers.push(node);
    }
    Ok(())
}

/// Finds the node that a new host replaces. Removal is permanent, and the node may only be rebooting,
/// so a matching name is not enough.
fn predecessor<'a>(
    host: &Host,
    name: &str,
    nodes: &'a [NodeView],
    replace: bool,
) -> Result<Option<&'a NodeView>, Failure> {
    match nodes.iter().find(|node| node.name == name) {
        Some(node) if is_up(node) => Err(name_in_use(host, name)),
        Some(_) if !replace => Err(name_in_use(host, name).hint(
            "the existing node is not responding; to replace it with this host, add --replace",
        )),
        node => Ok(node),
    }
}

fn name_in_use(host: &Host, name: &str) -> Failure {
    Failure::new(
        Exit::Conflict,
        format!(
            "{}: node name conflict: another node is already named {name}",
            host.target
        ),
    )
    .hint("change the hostname, or add this host separately with `--set name=NAME`")
}

/// Adds a host to every context that contains `member`.
fn save_address(member: &Target, host: &Target) -> Result<(), Failure> {
    let member = member.to_string();
    let host = host.to_string();
    let mut all = Contexts::read()?;
    for addresses in all.contexts.values_mut() {
        if addresses.contains(&member) && !addresses.contains(&host) {
            addresses.push(host.clone());
        }
    }
    all.write()
}
