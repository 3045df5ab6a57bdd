//! A look at the data of a node without its cluster: a node of its own, with a copy of the registry in a
//! folder of the data directory. It knows no other node, works no event sources but HTTP, and what is
//! changed on it never meets the registry that was copied.

use super::backup;
use crate::base::hash::hash64;
use crate::base::id::NodeId;
use crate::daemon::DaemonError;
use crate::daemon::config::Config;
use crate::registry::store::Store;
use crate::runtime::Runtime;

/// The folder in the data directory.
const FOLDER: &str = "alone";

/// Copies the registry anew, and returns the settings for the node that looks at it.
pub(crate) fn prepare(config: Config) -> Result<Config, DaemonError> {
    let (data_dir, folder) = (&config.data_dir, config.data_dir.join(FOLDER));
    let _lock = Store::lock(data_dir)?;
    Store::remove(&folder)?;
    // Always the same ID, so that the node finds its instances after a crash. It is another one than
    // that of the original, whose instances may run on this machine.
    let node = |original: NodeId| NodeId(hash64(&original.0.to_be_bytes()));
    backup::restore_as(node, true, &Store::database(data_dir), &folder)?;
    Ok(config.cut_off(folder))
}

/// Refuses to run beside the original: both would write to the same volumes.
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
