//! Installs DNAT rules in a container's network namespace. One redirects all ports of all service
//! addresses to one socket, so the node need not know a callee's ports, and a caller may listen on
//! the same port as its callee. The others redirect DNS queries to the container's responder.
//!
//! The rules disappear with the container. They require root and `iptables`, as Docker does.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};

use maelstrom_runtime::mesh_names::{CONTAINER_RANGE, REDIRECT_TARGET};
use maelstrom_supervisor::dns::{DOCKER_RESOLVER, RESPONDER};
use rustix::thread::move_into_link_name_space;

/// A namespace of a container.
#[derive(Debug)]
pub(super) struct Namespace(File);

impl Namespace {
    /// Opens a process's namespace of this kind, unless the daemon shares it.
    pub(super) fn open(pid: i32, kind: &str) -> io::Result<Self> {
        let file = File::open(format!("/proc/{pid}/ns/{kind}"))?;
        if file.metadata()?.ino() == fs::metadata(format!("/proc/self/ns/{kind}"))?.ino() {
            return Err(io::Error::other(
                "the instance shares the host's network namespace",
            ));
        }
        Ok(Self(file))
    }

    /// Adds all rules atomically.
    pub(super) async fn add_rules(self) -> io::Result<()> {
        let calls = format!(
            "-A OUTPUT -p tcp -d {CONTAINER_RANGE} -j DNAT --to-destination {REDIRECT_TARGET}\n"
        );
        // Insert the DNS rules before Docker's own.
        self.run(move || restore(&(calls + &dns_rules("-I")))).await
    }

    /// Returns DNS queries to Docker's resolver.
    pub(super) async fn remove_dns_rules(self) -> io::Result<()> {
        self.run(|| restore(&dns_rules("-D"))).await
    }

    async fn run(self, task: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let (done, result) = tokio::sync::oneshot::channel();
        // Use a dedicated thread, because the thread that enters the namespace never switches back.
        let thread = std::thread::Builder::new().name("redirect".to_owned());
        thread.spawn(move || {
            let entered = move_into_link_name_space(self.0.as_fd(), None);
            done.send(entered.map_err(io::Error::from).and_then(|()| task()))
        })?;
        result.await.map_err(io::Error::other)?
    }
}

/// Sets the hostname of a process's container.
pub(super) async fn set_hostname(pid: i32, name: String) -> io::Result<()> {
    let set = move || rustix::system::sethostname(name.as_bytes()).map_err(io::Error::from);
    Namespace::open(pid, "uts")?.run(set).await
}

fn dns_rules(action: &str) -> String {
    let source = RESPONDER.ip();
    let resolver = DOCKER_RESOLVER.ip();
    let rule =
        format!("! -s {source} -d {resolver} --dport 53 -j DNAT --to-destination {RESPONDER}");
    format!("{action} OUTPUT -p udp {rule}\n{action} OUTPUT -p tcp {rule}\n")
}

fn restore(rules: &str) -> io::Result<()> {
    let (input, mut writer) = io::pipe()?;
    writeln!(writer, "*nat\n{rules}COMMIT")?;
    drop(writer);

    let path = std::env::var("PATH").unwrap_or_default();
    let mut iptables = Command::new("iptables-restore");
    iptables.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    iptables
        .args(["--wait=10", "--noflush"])
        .stdin(Stdio::from(input));

    let failed = |reason: &str| io::Error::other(format!("iptables-restore: {}", reason.trim()));
    let output = iptables
        .output()
        .map_err(|error| failed(&error.to_string()))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(&String::from_utf8_lossy(&output.stderr)))
    }
}
