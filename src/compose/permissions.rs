//! What a compose file requests beyond its own directory and containers, and the caller's consent.
//!
//! The file is untrusted, so nothing in it or in `.env` can add to a [`Consent`].

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use maelstrom_model::component::{Privilege, PrivilegeKind};
use maelstrom_model::{Component, Source};
use serde::{Deserialize, Serialize};
use strum::VariantNames as _;

use super::ports::public_database_ports;
use super::service::Service;
use super::yaml::Node;

const TCP_SOURCE_EFFECTS: &str = "the port then listens on every node, hides the client's address, and bypasses the protections of the routes";

const OPEN_ROUTE_EFFECTS: &str = "the ingress does not apply the middleware in its labels, which may be a login; to protect the route, set `allow`, `basic_auth` or `forward_auth` in `x-maelstrom.http`";

/// A class of permissions, as named by `--allow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum PermissionKind {
    /// Reading a path on the caller's machine that is outside the project directory.
    LocalPaths,
    /// Building with a network of the caller's machine, or from a remote context.
    Build,
    /// Storing a secret unencrypted: in an image, an upload or a definition.
    PlainSecrets,
    HostPaths,
    HostProcess,
    HostAccess,
    Privileged,
    Network,
    Capabilities,
    Devices,
    SecurityOptions,
    Ulimits,
    Sysctls,
    Logging,
    HostNamespaces,
    Priority,
    Runtime,
    VolumeDrivers,
    /// Publishing a well-known database port to other machines.
    DatabasePorts,
    /// Serving a service without the login or allowlist that its labels configure in another proxy.
    OpenRoutes,
    /// Keeping a published port open as a TCP source, in a project that sleeps or fails over. Unlike
    /// the others, a project can be deployed without it.
    TcpPorts,
    /// Using another project's volume, network, hostname, component or component name, a shared
    /// secret, or the nodes' identity.
    OtherProjects,
}

impl PermissionKind {
    /// Whether this concerns the caller's machine rather than the nodes.
    pub const fn is_local(self) -> bool {
        matches!(self, Self::LocalPaths | Self::Build | Self::PlainSecrets)
    }
}

/// One exact request of one service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Permission {
    pub component: String,
    pub kind: PermissionKind,
    pub value: String,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} requires {}", self.component, self.kind)?;
        if self.value.is_empty() {
            return Ok(());
        }

        // Escaped, so that a value cannot forge or hide a line of the plan.
        write!(f, "={}", self.value.escape_debug())?;
        if self.kind == PermissionKind::HostPaths {
            f.write_str(" (bind mount from the node)")?;
        } else if self.kind == PermissionKind::TcpPorts {
            write!(f, " ({TCP_SOURCE_EFFECTS})")?;
        } else if self.kind == PermissionKind::OpenRoutes {
            write!(f, " ({OPEN_ROUTE_EFFECTS})")?;
        } else if self.value.starts_with("component:") && !self.value.contains('@') {
            f.write_str(" (which does not exist)")?;
        } else if self.value.starts_with("aws-credentials:") {
            f.write_str(" (the nodes read this queue with their own AWS credentials)")?;
        }
        Ok(())
    }
}

impl Permission {
    /// Says that the caller has consented to this.
    pub fn granted(&self) -> String {
        match self.value.split_once(':') {
            Some((what @ ("secret" | "volume" | "network"), name))
                if self.kind == PermissionKind::OtherProjects =>
            {
                format!(
                    "allowed: {} may use the {what} {}, which is not its own",
                    self.component,
                    name.escape_debug()
                )
            }
            _ => format!("allowed: {self}"),
        }
    }

    /// The permissions that a component needs on the nodes, with those of `sources` that are its own.
    pub fn required_by(component: &Component, sources: &[Source]) -> Vec<Self> {
        let new = |kind, value| Self {
            component: component.name.to_string(),
            kind,
            value,
        };
        let convert = |Privilege { kind, value, .. }| {
            let kind = match kind {
                PrivilegeKind::DaemonUser => PermissionKind::HostProcess,
                PrivilegeKind::HostPath => PermissionKind::HostPaths,
                PrivilegeKind::Network => PermissionKind::Network,
                PrivilegeKind::Privileged => PermissionKind::Privileged,
                PrivilegeKind::HostAccess => PermissionKind::HostAccess,
                PrivilegeKind::Capability => PermissionKind::Capabilities,
                PrivilegeKind::Device => PermissionKind::Devices,
                PrivilegeKind::SecurityOption => PermissionKind::SecurityOptions,
                PrivilegeKind::Ulimit => PermissionKind::Ulimits,
                PrivilegeKind::HostNamespace => PermissionKind::HostNamespaces,
                PrivilegeKind::Priority => PermissionKind::Priority,
                PrivilegeKind::Runtime => PermissionKind::Runtime,
                PrivilegeKind::VolumeDriver => PermissionKind::VolumeDrivers,
                PrivilegeKind::Sysctl => PermissionKind::Sysctls,
                PrivilegeKind::Logging => PermissionKind::Logging,
            };
            new(kind, value)
        };

        let mut all: Vec<_> = component.privileges().into_iter().map(convert).collect();
        for port in public_database_ports(component, sources) {
            all.push(new(PermissionKind::DatabasePorts, port));
        }
        all
    }
}

/// One item of `--allow`.
#[derive(Debug, Clone)]
pub enum AllowRule {
    All,
    Kind(PermissionKind),
    Exact(PermissionKind, String),
}

/// An item of `--allow` that names no [`PermissionKind`].
#[derive(Debug, thiserror::Error)]
#[error("expected `all`, KIND or KIND=VALUE, where KIND is one of {}", PermissionKind::VARIANTS.join(", "))]
pub struct UnknownPermission;

impl FromStr for AllowRule {
    type Err = UnknownPermission;

    fn from_str(text: &str) -> Result<Self, UnknownPermission> {
        let kind = |name: &str| name.parse().ok().ok_or(UnknownPermission);
        match text.split_once('=') {
            Some((name, value)) => Ok(Self::Exact(kind(name)?, value.to_owned())),
            None if text == "all" => Ok(Self::All),
            None => kind(text).map(Self::Kind),
        }
    }
}

/// What the caller has agreed to.
#[derive(Debug, Default)]
pub struct Consent {
    pub rules: Vec<AllowRule>,
    /// Permissions granted at the prompt or for an earlier release.
    pub granted: BTreeSet<Permission>,
}

impl Consent {
    /// Whether a rule covers every request of this kind.
    pub fn covers_all(&self, kind: PermissionKind) -> bool {
        let matches = |rule: &AllowRule| match rule {
            AllowRule::All => true,
            AllowRule::Kind(allowed) => *allowed == kind,
            AllowRule::Exact(..) => false,
        };
        self.rules.iter().any(matches)
    }

    pub fn covers(&self, permission: &Permission) -> bool {
        let matches = |rule: &AllowRule| match rule {
            AllowRule::All => true,
            // Mounting any host path, including `/`, is at least as powerful as a host process.
            AllowRule::Kind(PermissionKind::HostPaths)
                if permission.kind == PermissionKind::HostProcess =>
            {
                true
            }
            AllowRule::Kind(kind) => *kind == permission.kind,
            AllowRule::Exact(kind, value) => *kind == permission.kind && *value == permission.value,
        };
        self.granted.contains(permission) || self.rules.iter().any(matches)
    }
}

/// Whether `path` exists and, with symlinks resolved, is not known to be inside `dir`.
pub(super) fn escapes(path: &Path, dir: &Path) -> bool {
    match (path.canonicalize(), dir.canonicalize()) {
        (Ok(path), Ok(dir)) => !path.starts_with(dir),
        // A chain of symlinks that is too long to resolve can still be opened.
        _ => path.exists(),
    }
}

impl Service<'_> {
    /// Records a request and returns whether the caller has consented to it.
    pub(super) fn request(&mut self, kind: PermissionKind, value: String) -> bool {
        let permission = Permission {
            component: self.component.clone(),
            kind,
            value,
        };
        let is_allowed = self.consent.covers(&permission);
        self.permissions.insert(permission);
        is_allowed
    }

    /// Refuses to store the secret `name` unencrypted, unless the caller has allowed it. `text` says
    /// where it would be, and how to avoid that.
    pub(super) fn refuse_plain_secret(&mut self, at: &Node, name: String, text: &str) {
        let kind = PermissionKind::PlainSecrets;
        // The consent of whoever has deployed these files covers storing the same value again.
        let key = format!("{kind}:{}:{name}", self.component);
        if self.disk.is_stored && self.disk.recall(&key).is_some() {
            return;
        }

        if self.request(kind, name) {
            self.disk.remember(key, "");
        } else {
            let text = format!("{text}, or pass `--allow {kind}` if that is intended");
            self.diagnostics.error(at, text);
        }
    }

    /// Must precede every read of a path that the service names. `dir` is the project directory.
    pub(super) fn may_read(&mut self, path: &Path, dir: &Path) -> bool {
        if !self.disk.escapes(path, dir) {
            return true;
        }
        match path.canonicalize() {
            Ok(path) => self.request(PermissionKind::LocalPaths, path.display().to_string()),
            Err(error) => {
                self.diagnostics.error(
                    &self.node,
                    format!("cannot resolve {}: {error}", path.display()),
                );
                false
            }
        }
    }
}
