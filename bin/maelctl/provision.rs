//! Provisioning over SSH: `cluster init`, `node add` and `cluster upgrade`.
//!
//! Each command probes all hosts, plans what they lack, and applies the plans one host at a time.
//! Progress is derived from the hosts, so repeating a command resumes it.

use maelstrom_admin::api::NodeView;
use maelstrom_admin::client::Target;

use crate::context::Context;
use crate::exit::Failure;

pub(crate) mod add;
mod config;
mod host;
pub(crate) mod init;
mod package;
mod plan;
mod release;
pub(crate) mod upgrade;

use host::Host;

fn ssh_targets(context: &Context) -> Vec<&Target> {
    let targets = context.client.targets().iter();
    targets
        .filter(|target| matches!(target, Target::Ssh { .. }))
        .collect()
}

/// Finds a running member of the context's cluster. Prefers one with peers, because a host that lost
/// its data directory runs a new cluster of its own.
async fn find_member(targets: &[&Target]) -> Result<Host, Failure> {
    let mut found = Err(Failure::usage("the current context has no running node that is reachable over SSH")
        .hint("create a cluster with `maelctl cluster init`, or select one with --context or `--node ssh://USER@HOST`"));
    for target in targets {
        match Host::probe(target).await {
            Ok(host) if host.node.is_none() => {}
            Ok(host) if host.has_peers => return Ok(host),
            probed => found = found.or(probed),
        }
    }
    found
}

fn report(node: &NodeView, context: &Context) -> Result<(), Failure> {
    context.stream(node, &node.name, format!("node {} is ready", node.name))
}
