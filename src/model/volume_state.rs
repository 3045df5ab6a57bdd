//! What a node knows about one of its volumes.

use serde::{Deserialize, Serialize};

/// State of a named volume on a node. Later variants are stronger evidence that the volume belongs
/// to Maelstrom.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    Absent,
    /// A volume that another program created.
    #[default]
    Unmarked,
    /// A volume that Maelstrom created or adopted. The ownership marker is deleted with the volume.
    Marked,
}
