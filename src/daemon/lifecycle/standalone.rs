//! Standalone mode (`--isolated`), for inspecting a node's data without its cluster. Runs a separate
//! node on a copy of the registry in a subdirectory. It has no peers, serves only HTTP event
//! sources, and never modifies the original registry.

use crate::base::hash::hash64;
use crate::base::id::NodeId;
use crate::daemon::DaemonError;
use crate::daemon::config::Config;
use crate::daemon::volumes::backup;
use crate::registry::store::Store;
use crate::runtime::Runtime;

/// Subdirectory of the data directory that holds the registry copy.
const SUBDIRECTORY: &str = "alone";

/// Makes a fresh copy of the registry and returns the standalone node's configuration.
pub(crate) fn prepare(config: Config) -> Result<Config, DaemonError> {
    let (data_dir, dir) = (&config.data_dir, config.data_dir.join(SUBDIRECTORY));
    let _lock = Store::lock(data_dir)?;
    Store::remove(&dir)?;
    // Derive the node ID deterministically, so that the standalone node can adopt its instances
    // after a crash. The ID must differ from that of the original node, whose instances may run on
    // this host.
    let node = |original: NodeId| NodeId(hash64(&original.0.to_be_bytes()));
    backup::restore_as(node, true, &Store::database(data_dir), None, &dir)?;
    Ok(config.cut_off(dir))
}

/// Fails if the original node runs on this machine, because both would write to the same volumes.
pub(crate) async fn check_machine(runtime: &dyn Runtime) -> Result<(), DaemonError> {
    let others = runtime.run_by_other_nodes().await;
    let others = others.map_err(|source| DaemonError::Runtime {
        name: runtime.name(),
        source,
    })?;
    if others.is_empty() {
        return Ok(());
    }
    Err(DaemonError::Shared(others.join(", ")))
}
