//! The local Docker engine, on which `demo --docker` is a guest.
//!
//! Runs the `docker` CLI, as `maelctl` does to build images, so that both use the same engine.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use maelstrom_base::id::ClusterId;
use maelstrom_runtime::docker::LABEL_CLUSTER;

pub(super) struct Engine {
    pub(super) host: String,
    /// The file in which the node lists the images that its projects may have brought.
    pub(super) image_list: PathBuf,
    images_before: BTreeSet<String>,
}

impl Engine {
    /// Finds the engine, and checks that a node can use it.
    pub(super) fn open(binary: &Path, dir: &Path) -> anyhow::Result<Self> {
        // The one that Cargo puts next to `maelstromd` is linked dynamically, and fails in many images.
        let supervisor = binary.with_file_name("../lib/maelstrom/maelstrom-supervisor");
        ensure!(
            supervisor.exists(),
            "containers need the static maelstrom-supervisor; build it with `scripts/supervisor`"
        );

        let info = docker("info --format {{.OperatingSystem}}{{.SecurityOptions}}").context(
            "--docker needs a running Docker, and root or a member of the group `docker`",
        )?;
        let host = docker("context inspect --format {{.Endpoints.docker.Host}}")?;
        ensure!(
            host.starts_with("unix://")
                && !info.contains("Docker Desktop")
                && !info.contains("rootless"),
            "the demo cannot reach the containers of Docker Desktop, rootless Docker or a remote \
             engine; use Docker Engine on this machine, or omit --docker"
        );

        Ok(Self {
            host,
            image_list: dir.join("images"),
            images_before: images()?,
        })
    }

    /// Removes what the stopped `cluster` has created. Continues past what cannot be removed.
    pub(super) fn clean(&self, cluster: ClusterId) -> anyhow::Result<()> {
        let mut result = Ok(());
        for (list, remove) in [
            ("ps --all", "rm --force --volumes"),
            ("volume ls", "volume rm"),
            ("network ls", "network rm"),
        ] {
            let filter = format!("--filter label={LABEL_CLUSTER}={cluster}");
            for name in docker(&format!("{list} --quiet {filter}"))?.lines() {
                result = result.and(docker(&format!("{remove} {name}")).map(drop));
            }
        }

        // The file is missing if nothing was deployed.
        let listed = std::fs::read_to_string(&self.image_list).unwrap_or_default();
        for name in images()?.difference(&self.images_before) {
            if listed.lines().any(|line| line == name) {
                result = result.and(docker(&format!("image rm {name}")).map(drop));
            }
        }
        result
    }
}

fn images() -> anyhow::Result<BTreeSet<String>> {
    let names = docker("image ls --format {{.Repository}}:{{.Tag}}")?;
    Ok(names.lines().map(str::to_owned).collect())
}

/// Runs `docker` with the words of `line`, and returns its output.
fn docker(line: &str) -> anyhow::Result<String> {
    let output = Command::new("docker")
        .args(line.split(' '))
        // A second Ctrl-C must not interrupt the cleanup.
        .process_group(0)
        .output()
        .context("cannot run docker")?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
