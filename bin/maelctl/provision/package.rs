//! Debian packages from a file, a URL or an existing node.

use ring::digest::{SHA256, digest};
use tokio::process::Command;

use super::host::Host;
use crate::exit::Failure;

/// Enough of a package to contain its control archive, which precedes the files.
const HEADER_SIZE: usize = 256 * 1024;

pub(super) struct Package {
    pub(super) bytes: Vec<u8>,
    pub(super) sha256: String,
    pub(super) version: String,
    architecture: String,
}

impl Package {
    /// Loads each file or URL. `host` reads the metadata, because this machine may not have dpkg.
    pub(super) async fn load(sources: &[String], host: &Host) -> Result<Vec<Self>, Failure> {
        let mut packages = Vec::new();
        for source in sources {
            let bytes = read(source).await.map_err(|error| {
                Failure::other(format!("cannot read package {source}: {error:#}"))
            })?;
            packages.push(Self::inspect(bytes, host).await?);
        }
        Ok(packages)
    }

    /// Downloads the package that a node runs. The node must have a copy; see [`Host::sha256`].
    pub(super) async fn copy_from(member: &Host) -> Result<Self, Failure> {
        let bytes = member
            .run("copy the package", &["read_package"], &[])
            .await?;
        Self::inspect(bytes, member).await
    }

    /// Selects the package for the CPU architecture of a host.
    pub(super) fn select<'a>(packages: &'a [Self], host: &Host) -> Result<&'a Self, Failure> {
        let Host {
            target,
            architecture,
            ..
        } = host;
        packages.iter().find(|package| package.architecture == *architecture).ok_or_else(|| {
            let given = packages.iter().map(|package| package.architecture.as_str()).collect::<Vec<_>>().join(", ");
            Failure::usage(format!("{target}: architecture mismatch: the host's architecture is {architecture}, but the package is for {given}"))
                .hint(format!("specify the {architecture} package with --package"))
        })
    }

    pub(super) async fn inspect(bytes: Vec<u8>, host: &Host) -> Result<Self, Failure> {
        let header = &bytes[..bytes.len().min(HEADER_SIZE)];
        let fields = host
            .run("read the package", &["inspect_package"], header)
            .await?;
        let fields = String::from_utf8_lossy(&fields);
        let (version, architecture) = fields.split_once(' ').unwrap_or_default();
        Ok(Self {
            sha256: sha256(&bytes),
            bytes,
            version: version.to_owned(),
            architecture: architecture.to_owned(),
        })
    }
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

async fn read(source: &str) -> anyhow::Result<Vec<u8>> {
    if source.contains("://") {
        download(source).await
    } else {
        Ok(std::fs::read(source)?)
    }
}

pub(super) async fn download(url: &str) -> anyhow::Result<Vec<u8>> {
    use anyhow::{Context as _, ensure};
    ensure!(
        url.starts_with("https://"),
        "the package URL must use https, because the package is installed as root"
    );

    let mut curl = Command::new("curl");
    curl.args(["-fsSL", "--proto", "=https", "--connect-timeout", "30"]);
    curl.args(["--max-time", "1800", url]);
    let output = curl.output().await.context("cannot run curl")?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    // The other lines are general advice.
    let cause = stderr.lines().next().unwrap_or_default();
    ensure!(output.status.success(), "{cause}");
    Ok(output.stdout)
}
