//! An S3-compatible server for off-site backups, stopped on drop. It is MinIO, or moto on a machine
//! where `scripts/tools` cannot install MinIO because micromamba is missing.

#![allow(dead_code, reason = "each test uses its part")]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use super::daemon::free_port;
use super::sample::tools_dir;

/// The environment variables that give restic access to the server.
pub const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test-access-key"),
    ("AWS_SECRET_ACCESS_KEY", "test-secret-key"),
];

/// Runs its arguments until stdin closes, so that the server does not outlive a killed test.
const LAUNCHER: &str = r#""$@" >&2 & read -r _; kill -9 $! || { wait $!; echo "the S3 server exited: $?" >&2; }; wait"#;

#[derive(Debug)]
pub struct S3Server {
    launcher: Child,
    pub address: SocketAddr,
    /// False for moto, which accepts any credentials.
    pub checks_credentials: bool,
    _data: TempDir,
}

impl S3Server {
    /// Starts a server without buckets on a local IP address, and waits until it is ready.
    pub async fn start(host: Ipv4Addr) -> Self {
        let address = SocketAddr::from((host, free_port()));
        let data = tempfile::tempdir().expect("a directory");
        let minio = tools_dir().join("minio/bin/minio");
        let mut command = Command::new("sh");
        command.args(["-c", LAUNCHER, "sh"]);
        let health_path = if minio.exists() {
            command
                .arg(&minio)
                .args(["server", "--quiet", "--address", &address.to_string()])
                .arg(data.path().join("buckets"))
                .env("HOME", data.path())
                .env("MINIO_ROOT_USER", CREDENTIALS[0].1)
                .env("MINIO_ROOT_PASSWORD", CREDENTIALS[1].1)
                .envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
            "/minio/health/cluster"
        } else {
            command
                .arg(tools_dir().join("moto/bin/moto_server"))
                .args(["-H", &host.to_string(), "-p", &address.port().to_string()])
                .stderr(Stdio::null());
            "/"
        };
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let server = Self {
            launcher: command.spawn().expect("a shell"),
            address,
            checks_credentials: minio.exists(),
            _data: data,
        };
        for _ in 0..600 {
            if server.is_ok(health_path).unwrap_or(false) {
                return server;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        panic!("the S3 server did not start: run `./scripts/tools minio moto`");
    }

    /// The restic URL of a bucket, which `maelctl backup put` creates.
    pub fn url(&self, bucket: &str) -> String {
        format!("s3:http://{}/{bucket}", self.address)
    }

    fn is_ok(&self, path: &str) -> io::Result<bool> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.address);
        stream.write_all(request.as_bytes())?;
        let mut status = [0; "HTTP/1.0 200".len()];
        stream.read_exact(&mut status)?;
        Ok(status.ends_with(b"200"))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // `wait` closes stdin first.
        let _ = self.launcher.wait();
    }
}
