//! Blocks the cloud metadata service, which hands out the node's credentials, on a bridge.
//!
//! The rule is on the host so that it applies before a container starts. It is in the `mangle` table,
//! where Docker's own `ACCEPT` rules cannot precede it.

use std::io;
use std::path::Path;
use std::process::Stdio;

use rustix::thread::{CapabilitySet, capabilities};
use tokio::process::Command;

/// Whether the bridge is in this network namespace, and the daemon may change the firewall.
pub(super) fn can_filter(bridge: &str) -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(bridge).exists()
        && capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Adds the rules unless they exist. A `+` at the end of `bridge` matches any suffix.
pub(super) async fn block_metadata(bridge: &str, has_ipv6: bool) -> io::Result<()> {
    let ipv6 = has_ipv6.then_some(("ip6tables", "fd00:ec2::254"));
    for (program, address) in [("iptables", "169.254.169.254")].into_iter().chain(ipv6) {
        if run(program, "--check", bridge, address).await.is_err() {
            run(program, "--insert", bridge, address).await?;
        }
    }
    Ok(())
}

async fn run(program: &str, action: &str, bridge: &str, address: &str) -> io::Result<()> {
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("/usr/sbin:/sbin:{path}");
    // With a full path, std uses `posix_spawn` instead of forking the daemon during a cold start.
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|file| file.is_file());
    let mut command = Command::new(found.unwrap_or_else(|| program.into()));
    command.env("PATH", path);
    command.args(["--wait", "10", "-t", "mangle", action, "PREROUTING"]);
    command.args(["-i", bridge, "-d", address]);
    // Google Cloud serves DNS at the same address.
    command.args(["-p", "tcp", "!", "--dport", "53", "-j", "DROP"]);
    let output = command.stdin(Stdio::null()).output().await?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim(),
    ))
}
