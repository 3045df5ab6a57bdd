//! A project's Compose files and variables, as the cluster keeps them with each release.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::query::flag;

/// What `maelctl deploy` has read from the deployer's shell and disk. Nodes store it encrypted, and parse
/// none of its files. Paths are relative to `directory`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Checkout {
    /// The project directory on the deployer's machine.
    pub directory: String,
    /// The Compose files, also those of `include` and `extends`, in base64.
    pub files: BTreeMap<String, String>,
    /// Those of `files` that are merged into the project, in order.
    pub compose_files: Vec<String>,
    pub profiles: BTreeSet<String>,
    /// All env files, of which `variables` has the content.
    pub env_files: BTreeSet<String>,
    /// Those of them that fill in the Compose files. In a group, the last file wins. Among groups, the first
    /// does.
    pub project_env_files: Vec<Vec<String>>,
    /// Those of one env file are in its order.
    pub variables: Vec<Variable>,
    /// The upload of each image that was built or loaded on the deployer's machine, by image name.
    pub images: BTreeMap<String, String>,
    /// What else `maelctl` needs in place of that machine, such as the digests of mounted paths.
    pub artifacts: BTreeMap<String, String>,
    /// Identifies the stored checkout. A request that has one fails with 409 if another is stored by now.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
}

/// A variable of the shell or of an env file, or a secret file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Variable {
    /// For a secret file, its key under the top-level `secrets`.
    pub name: String,
    /// The env file or secret file. Absent for the shell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// In base64 for a secret file. Responses have it only if it is empty, or the request asks for values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Whether `value` refers to other variables, as in `${NAME}`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub template: bool,
    /// Whether the env file has only the name, and so takes the value from the shell.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// The owner and mode of a secret file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileAccess>,
    /// Whether it is a credential. A rollback keeps its current value, and a replaced one needs `reuse`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub secret: bool,
    /// Whether `maelctl secret put` has made it one, whatever its name. Later deploys keep that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
    /// Whether a command has set it, so that it is no mistake if an env file lacks it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub manual: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileAccess {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// Query parameters for reading a checkout.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct CheckoutQuery {
    /// The number of a kept release. By default, the one in place.
    pub release: Option<u32>,
    /// Include the values of the variables, which the audit log records. Only for the release in place.
    #[serde(deserialize_with = "flag")]
    pub values: bool,
}

/// Omits the content, which has secrets.
impl std::fmt::Debug for Checkout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Checkout({:?})", self.variables)
    }
}

impl std::fmt::Debug for Variable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Variable({})", self.name)
    }
}
