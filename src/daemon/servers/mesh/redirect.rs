//! Installs a DNAT rule in a container's network namespace that redirects all ports of its service
//! names to one port. The node then need not know a callee's ports, and a caller may listen on the
//! same port as its callee.
//!
//! The rule disappears with the container.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::runtime::mesh_names::{CALL_PORT, CONTAINER_RANGE};

/// Adds the rule in a process's network namespace. Requires root and `iptables`, as Docker does.
pub(super) async fn add(pid: i32) -> io::Result<()> {
    let (done, result) = tokio::sync::oneshot::channel();
    // Use a dedicated thread, because the thread that enters the container's network namespace
    // never switches back.
    let thread = std::thread::Builder::new().name("redirect".to_owned());
    thread.spawn(move || done.send(run(pid)))?;
    result.await.map_err(io::Error::other)?
}

fn run(pid: i32) -> io::Result<()> {
    let network = File::open(format!("/proc/{pid}/ns/net"))?;
    if network.metadata()?.ino() == fs::metadata("/proc/self/ns/net")?.ino() {
        return Err(io::Error::other("it has no network of its own"));
    }
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
    let path = std::env::var("PATH").unwrap_or_default();
    let mut iptables = Command::new("iptables");
    iptables.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    iptables.args(["--wait", "10", "-t", "nat", "-A", "OUTPUT", "-p", "tcp"]);
    iptables.args(["-d", CONTAINER_RANGE, "-j", "DNAT", "--to-destination"]);
    iptables.arg(format!(":{CALL_PORT}")).stdin(Stdio::null());
    let failed = |reason: &str| io::Error::other(format!("iptables: {}", reason.trim()));
    let output = iptables.output();
    let output = output.map_err(|error| failed(&error.to_string()))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(&String::from_utf8_lossy(&output.stderr)))
    }
}
