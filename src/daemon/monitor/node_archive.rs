//! Keeps the logs and metrics of retired nodes.
//!
//! A drained node that shuts down sends them to one peer, which stores them in `archive/<node ID>`.
//! The peer includes the archive in its query results once the node is removed, and deletes it if
//! the node returns. Archives nest when their holder is retired too, so each has only one owner.
//!
//! On the wire, each file is two length-prefixed frames: its relative path and its contents. An
//! empty path ends the archive, which the receiver acknowledges with one byte.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio_util::codec::LengthDelimitedCodec;

use super::Monitor;
use super::files::{self, MetricsStore};
use crate::base::disk::{on_disk, try_on_disk};
use crate::base::id::{NodeId, NodeName};
use crate::daemon::rpc::stream::StreamRequest;
use crate::gossip::Peer;
use crate::model::node_mode::NodeMode;
use crate::placement::rendezvous::{Key, ranked};
use crate::proxy::PeerStream;
use crate::runtime::logs::{self, DiskSpace, LogStore, Retention};

const DIRECTORY: &str = "archive";

/// Written last, so a directory without it is incomplete.
const MANIFEST_FILE: &str = "node.json";

/// Enough for 3 GB at 1 Gbit/s, and well below the stop timeout of the systemd unit.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum file size in bytes. Log segments and metrics files are about 1 MiB.
const FILE_MAX: usize = 64 << 20;

/// Identifies the daemon that sent an archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ArchiveManifest {
    node: NodeId,
    pub(crate) name: NodeName,
    /// The sender's [`Peer::start`].
    start: u64,
    /// The sender's [`LogStore::uptime`], from which the archive's age is measured.
    uptime: Duration,
}

/// The logs and metrics of one node.
#[derive(Debug)]
pub(crate) struct NodeArchive {
    pub(crate) manifest: ArchiveManifest,
    pub(crate) logs: LogStore,
    dir: PathBuf,
}

impl NodeArchive {
    pub(super) fn metrics(&self) -> MetricsStore {
        MetricsStore::new(self.dir.join(files::DIRECTORY))
    }
}

/// The archives that this node holds. Methods that are not `async` block on disk IO.
#[derive(Debug, Clone)]
pub(crate) struct NodeArchives {
    data_dir: PathBuf,
    retention: Retention,
    removed: watch::Receiver<BTreeSet<NodeId>>,
}

impl NodeArchives {
    /// Opens the archives, and deletes those whose transfer was interrupted by a restart.
    pub(crate) fn open(
        data_dir: &Path,
        retention: Retention,
        removed: watch::Receiver<BTreeSet<NodeId>>,
    ) -> Self {
        for dir in children(&data_dir.join(DIRECTORY)) {
            if !dir.join(MANIFEST_FILE).exists() {
                _ = fs::remove_dir_all(dir);
            }
        }
        Self {
            data_dir: data_dir.to_owned(),
            retention,
            removed,
        }
    }

    /// Returns the archives to include in query results.
    pub(crate) fn of_removed_nodes(&self) -> Vec<NodeArchive> {
        self.list(|node| self.removed.borrow().contains(&node))
    }

    /// Lists the archives of the selected nodes recursively, nested ones first.
    fn list(&self, is_selected: impl Fn(NodeId) -> bool) -> Vec<NodeArchive> {
        let open = |dir: PathBuf| {
            let manifest = serde_json::from_slice(&fs::read(dir.join(MANIFEST_FILE)).ok()?).ok()?;
            let logs = LogStore::open_with(&dir, self.retention).ok()?;
            Some(NodeArchive {
                manifest,
                logs,
                dir,
            })
        };
        let (mut pending, mut found) = (vec![self.data_dir.clone()], Vec::new());
        while let Some(holder) = pending.pop() {
            let archives = children(&holder.join(DIRECTORY)).filter_map(open);
            for archive in archives.filter(|archive| is_selected(archive.manifest.node)) {
                pending.push(archive.dir.clone());
                found.push(archive);
            }
        }
        found.reverse();
        found
    }

    /// Deletes the archives of nodes that have restarted, and so serve their own data again.
    pub(crate) fn delete_superseded(&self, live: &[Peer]) {
        for NodeArchive { manifest, dir, .. } in self.list(|_| true) {
            if live
                .iter()
                .any(|peer| peer.node == manifest.node && peer.start > manifest.start)
            {
                _ = fs::remove_dir_all(dir);
            }
        }
    }

    /// Applies log retention, and deletes expired archives. `passed` is the time since the last sweep.
    pub(crate) fn sweep(&self, passed: Duration) -> io::Result<()> {
        let lifetime = self.retention.age.max(files::RETENTION);
        for NodeArchive {
            manifest,
            logs,
            dir,
        } in self.list(|_| true)
        {
            logs.sweep(passed, logs.disk_space(), &BTreeSet::new())?;
            if logs.uptime().saturating_sub(manifest.uptime) > lifetime {
                fs::remove_dir_all(dir)?;
            }
        }
        Ok(())
    }

    async fn write_files(&self, output: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut pending = Vec::from(
            [DIRECTORY, logs::DIRECTORY, files::DIRECTORY].map(|name| self.data_dir.join(name)),
        );
        while let Some(path) = pending.pop() {
            let name = path
                .strip_prefix(&self.data_dir)
                .map_err(io::Error::other)?;
            let (name, file) = (name.to_string_lossy(), path.clone());
            match try_on_disk(move || fs::read(file)).await {
                Ok(contents) => {
                    for frame in [name.as_bytes(), &contents] {
                        output
                            .write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?)
                            .await?;
                        output.write_all(frame).await?;
                    }
                }
                Err(error) if error.kind() == ErrorKind::IsADirectory => {
                    pending.extend(
                        try_on_disk(move || io::Result::Ok(Vec::from_iter(children(&path))))
                            .await?,
                    );
                }
                // Retention may delete a file at any time.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        output.write_u32(0).await?;
        output.shutdown().await
    }

    /// Stores a peer's archive, replacing any earlier one.
    pub(crate) async fn serve(&self, manifest: ArchiveManifest, mut stream: PeerStream) {
        match self.store(&manifest, stream.receive).await {
            Ok(()) => {
                _ = stream.send.write_u8(0).await;
                _ = stream.send.shutdown().await;
            }
            Err(error) => {
                tracing::warn!(node = %manifest.name, %error, "cannot archive a drained node's logs and metrics");
            }
        }
    }

    async fn store(
        &self,
        manifest: &ArchiveManifest,
        input: impl AsyncRead + Unpin,
    ) -> io::Result<()> {
        let dir = self
            .data_dir
            .join(DIRECTORY)
            .join(manifest.node.to_string());
        let delete = |dir: PathBuf| try_on_disk(move || fs::remove_dir_all(dir));
        _ = delete(dir.clone()).await;
        let stored = with_timeout(read_files(&dir, manifest, input)).await;
        if stored.is_err() {
            _ = delete(dir).await;
        }
        stored
    }
}

impl Monitor {
    /// Sends this node's logs, metrics and archives to a schedulable peer, if this node is drained.
    pub(crate) async fn archive_if_drained(&self) {
        let me = self.services.me;
        if self.catalog.node_mode(me.node) != NodeMode::Draining {
            return;
        }
        let Some(holder) = self.archive_holder() else {
            return;
        };
        let send = async {
            self.flushed.cancelled().await;
            let logs = Arc::clone(&self.services.logs);
            on_disk(move || logs.flush()).await;
            let request = StreamRequest::NodeArchive(ArchiveManifest {
                node: me.node,
                name: self.name.clone(),
                start: me.start,
                uptime: self.services.logs.uptime(),
            });
            let mut stream = request.send(&self.cluster.transport, holder).await?;
            self.services.archives.write_files(&mut stream.send).await?;
            stream.receive.read_u8().await
        };
        let peer = self.cluster.name(holder.node);
        match with_timeout(send).await {
            Ok(_) => tracing::info!(peer, "archived logs and metrics on another node"),
            Err(error) => {
                tracing::warn!(peer, %error, "cannot archive logs and metrics on another node")
            }
        }
    }

    fn archive_holder(&self) -> Option<Peer> {
        let status = self.view.status();
        let schedulable = status.nodes.iter().filter(|(node, info)| {
            let mode = self.catalog.node_mode(**node);
            mode == NodeMode::Active && !info.draining && !info.has_disk_pressure(mode)
        });
        let key = Key::controller(DIRECTORY, self.name.as_str());
        ranked(&key, schedulable.map(|(node, _)| *node))
            .into_iter()
            .find_map(|node| self.cluster.live_peer(node))
    }
}

async fn with_timeout<T>(transfer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(TRANSFER_TIMEOUT, transfer).await?
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

async fn read_files(
    dir: &Path,
    manifest: &ArchiveManifest,
    input: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let mut frames = LengthDelimitedCodec::builder()
        .max_frame_length(FILE_MAX)
        .new_read(input);
    loop {
        let name = frames.next().await.ok_or(ErrorKind::UnexpectedEof)??;
        if name.is_empty() {
            return create(dir.join(MANIFEST_FILE), serde_json::to_vec(manifest)?).await;
        }
        let name = Path::new(str::from_utf8(&name).map_err(io::Error::other)?);
        if !name
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
        {
            return Err(ErrorKind::InvalidFilename.into());
        }
        let contents = frames.next().await.ok_or(ErrorKind::UnexpectedEof)??;
        create(dir.join(name), contents.into()).await?;
    }
}

/// Writes a file that only the daemon's user can reach, unless the disk is nearly full.
async fn create(path: PathBuf, contents: Vec<u8>) -> io::Result<()> {
    try_on_disk(move || {
        let parent = path.parent().ok_or(ErrorKind::InvalidFilename)?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)?;
        if DiskSpace::of(parent).is_some_and(|space| space.shortfall() > 0) {
            return Err(ErrorKind::StorageFull.into());
        }
        fs::write(path, contents)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::InstanceId;
    use crate::base::time::Wall;

    fn archives(dir: &tempfile::TempDir) -> NodeArchives {
        NodeArchives {
            data_dir: dir.path().to_owned(),
            retention: Retention::default(),
            removed: watch::channel([NodeId(1)].into()).1,
        }
    }

    /// The manifest and the encoded files of a node with one log line.
    async fn sent() -> (ArchiveManifest, Vec<u8>) {
        let (dir, mut bytes) = (tempfile::tempdir().unwrap(), Vec::new());
        let logs = LogStore::open(dir.path()).unwrap();
        logs.system(
            Wall(1),
            &InstanceId::new(&"web".parse().unwrap(), 1),
            "ready",
        );
        logs.flush();
        archives(&dir).write_files(&mut bytes).await.unwrap();
        let manifest = ArchiveManifest {
            node: NodeId(1),
            name: "n1".parse().unwrap(),
            start: 1,
            uptime: logs.uptime(),
        };
        (manifest, bytes)
    }

    #[test]
    fn released_manifest_is_compatible() {
        crate::base::fixtures::assert_compatible::<ArchiveManifest>("ArchiveManifest");
    }

    #[tokio::test]
    async fn logs_expire_before_the_archive_does() {
        let (dir, (manifest, bytes)) = (tempfile::tempdir().unwrap(), sent().await);
        let holder = archives(&dir);
        holder.store(&manifest, &bytes[..]).await.unwrap();
        let lines_after = |days| {
            (0..days).for_each(|_| holder.sweep(Duration::from_secs(24 * 3600)).unwrap());
            let archive = holder.of_removed_nodes().pop()?;
            Some(archive.logs.tail(&"web".parse().unwrap(), 9, None).len())
        };
        assert_eq!([7, 24, 1].map(lines_after), [Some(1), Some(0), None]);
    }

    #[tokio::test]
    async fn truncated_or_escaping_archive_leaves_no_files() {
        let (dir, (manifest, bytes)) = (tempfile::tempdir().unwrap(), sent().await);
        for input in [&bytes[..bytes.len() - 4], b"\0\0\0\x04../x\0\0\0\0\0\0\0\0"] {
            archives(&dir).store(&manifest, input).await.unwrap_err();
            assert_eq!(children(&dir.path().join(DIRECTORY)).count(), 0);
        }
    }
}
