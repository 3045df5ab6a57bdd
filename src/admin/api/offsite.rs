//! API types for the off-site backup, and the format of its recovery file.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The configuration of the off-site backup. It is stored encrypted.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OffsiteSpec {
    /// A restic repository, such as `s3:HOST/BUCKET` or `sftp:USER@HOST:/PATH`.
    pub url: String,
    /// The password that encrypts the repository. Never returned.
    pub password: String,
    /// Names of global settings with storage credentials. Their current values are copied.
    #[serde(default)]
    pub cfg: Vec<String>,
}

/// The JSON file that `maelctl backup put` writes and `maelstromd restore` reads.
#[derive(Serialize, Deserialize)]
pub struct RecoveryFile {
    pub url: String,
    pub password: String,
}

impl fmt::Debug for OffsiteSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffsiteSpec").finish_non_exhaustive()
    }
}

impl fmt::Debug for RecoveryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoveryFile").finish_non_exhaustive()
    }
}

/// The status of the off-site backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OffsiteView {
    /// The repository, without any password in its address.
    pub url: String,
    /// The names of the stored credentials.
    pub cfg: Vec<String>,
    /// Whether the cluster was restored from a backup and only reads the repository.
    pub read_only: bool,
    /// Why the backup needs attention.
    pub problem: Option<String>,
    /// The backup of the cluster state and of uploaded images and files.
    pub state: OffsiteTaskView,
    /// The deletion of expired backups.
    pub prune: OffsiteTaskView,
    /// The repository's integrity check.
    pub check: OffsiteTaskView,
    /// The volumes for which snapshots are turned on.
    pub volumes: BTreeMap<String, OffsiteTaskView>,
}

/// The status of one part of the off-site backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OffsiteTaskView {
    pub succeeded_at: Option<String>,
    /// The error of the last attempt, if it failed.
    pub error: Option<String>,
}
