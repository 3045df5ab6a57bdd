//! Filters the traffic of our bridges. Containers cannot reach the cloud metadata service, which hands
//! out the node's credentials, and other machines reach containers only at published ports, as on
//! Docker 28.
//!
//! The rules are on the host so that they apply before a container starts. They are in the `mangle`
//! table, where Docker's own `ACCEPT` rules cannot precede them.

use std::io;
use std::path::Path;
use std::process::Stdio;

use rustix::thread::{CapabilitySet, capabilities};
use tokio::process::Command;

/// The link-local range, which most clouds use, Azure's WireServer, and Alibaba Cloud.
const METADATA_V4: [&str; 3] = ["169.254.0.0/16", "168.63.129.16", "100.100.100.200"];

/// AWS, Scaleway and Google Cloud.
const METADATA_V6: [&str; 3] = ["fd00:ec2::254", "fd00:42::42", "fd20:ce::254"];

/// Whether the bridge is in this network namespace, and the daemon may change the firewall.
pub(super) fn can_filter(bridge: &str) -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(bridge).exists()
        && capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
}

/// Adds the rules unless they exist. A `+` at the end of `bridge` matches any suffix.
pub(super) async fn filter(bridge: &str, has_ipv6: bool) -> io::Result<()> {
    install("iptables", &rules(bridge, &METADATA_V4, "127.0.0.0/8")).await?;
    if has_ipv6 {
        install("ip6tables", &rules(bridge, &METADATA_V6, "::1")).await?;
    }
    Ok(())
}

/// The chain and the matches of each rule.
fn rules(bridge: &str, metadata: &[&str], loopback: &str) -> Vec<String> {
    // Clouds serve DNS at the same addresses.
    let outbound = |address| format!("PREROUTING -i {bridge} -d {address} -p tcp ! --dport 53");
    let inbound = format!("FORWARD -o {bridge} ! -i {bridge} -m conntrack");
    let mut rules: Vec<_> = metadata.iter().map(outbound).collect();
    rules.push(format!("{inbound} ! --ctstate DNAT,ESTABLISHED,RELATED"));
    // A neighbour can address a packet to the loopback address, which Docker then translates.
    rules.push(format!("{inbound} --ctorigdst {loopback}"));
    rules
}

async fn install(program: &str, rules: &[String]) -> io::Result<()> {
    // A firewall reload removes all rules, so one check keeps the usual start fast.
    if let Some(last) = rules.last()
        && run(program, "--check", last).await.is_ok()
    {
        return Ok(());
    }

    for rule in rules {
        if run(program, "--check", rule).await.is_err() {
            run(program, "--insert", rule).await?;
        }
    }
    Ok(())
}

async fn run(program: &str, action: &str, rule: &str) -> io::Result<()> {
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("/usr/sbin:/sbin:{path}");
    // With a full path, std uses `posix_spawn` instead of forking the daemon during a cold start.
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|file| file.is_file());

    let mut command = Command::new(found.unwrap_or_else(|| program.into()));
    command.env("PATH", path);
    command.args(["--wait", "10", "-t", "mangle", action]);
    command.args(rule.split(' ')).args(["-j", "DROP"]);

    let output = command.stdin(Stdio::null()).output().await?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim(),
    ))
}
