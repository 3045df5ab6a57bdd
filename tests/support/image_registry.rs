//! A real image registry: Debian's `docker-registry`.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;

use super::daemon::{KillOnDrop, TEST_TIMEOUT, free_port};

/// A running registry. Dropping it makes its address unreachable.
pub struct ImageRegistry {
    pub address: SocketAddr,
    _child: KillOnDrop,
    _dir: TempDir,
}

impl ImageRegistry {
    /// Starts a registry that requires a login if `htpasswd` is given.
    pub fn start(ip: impl Into<IpAddr>, htpasswd: Option<&str>) -> Self {
        let address = SocketAddr::new(ip.into(), free_port());
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name| dir.path().join(name);
        let mut config = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": path("data")}},
            "http": {"addr": address},
        });
        if let Some(users) = htpasswd {
            std::fs::write(path("users"), users).expect("written");
            config["auth"] = json!({"htpasswd": {"realm": "test", "path": path("users")}});
        }
        std::fs::write(path("config.yml"), config.to_string()).expect("written");
        let child = Command::new("docker-registry")
            .arg("serve")
            .arg(path("config.yml"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let registry = Self {
            address,
            _child: KillOnDrop(child.expect("docker-registry")),
            _dir: dir,
        };
        let start = Instant::now();
        while TcpStream::connect(address).is_err() {
            assert!(start.elapsed() < TEST_TIMEOUT, "no registry at {address}");
            std::thread::sleep(Duration::from_millis(50));
        }
        registry
    }
}
