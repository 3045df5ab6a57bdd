//! The invariant that a preview shares no data with anything outside it. It binds admins too,
//! because a preview is deployed from the file that describes production.

use std::path::Path;

use super::change::{callees, receivers};
use super::policy::{covers, host_ports};
use super::{Change, Denied};
use crate::base::id::ComponentName;
use crate::model::cfg::CfgName;
use crate::model::component::{Privilege, PrivilegeKind, Volume, VolumeKind, Workload};
use crate::model::source::Trigger;
use crate::model::{Component, Source};
use crate::registry::rows::previews::Preview;

/// The host paths that a preview may read. Any other could hold volumes, secrets or sockets.
const PUBLIC_PATHS: [&str; 7] = [
    "/etc/localtime",
    "/etc/timezone",
    "/etc/ssl/certs",
    "/etc/pki/ca-trust",
    "/usr/share/ca-certificates",
    "/usr/share/fonts",
    "/usr/share/zoneinfo",
];

/// Capabilities that give no access to data outside the container.
const SAFE_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID IPC_LOCK KILL NET_BIND_SERVICE SETGID SETPCAP SETUID SYS_CHROOT SYS_NICE";

impl Change<'_> {
    pub(super) fn check_previews(&self) -> Result<(), Denied> {
        for new in self.components.values().flatten() {
            for preview in self
                .previews()
                .filter(|one| !self.is_member(one, &new.name))
            {
                let mut volumes = preview.all_volumes(self.before);
                if let Some(volume) =
                    volumes.find(|name| new.volumes.iter().any(|one| one.source == **name))
                {
                    return Err(Denied {
                        message: format!(
                            "cannot use volume {volume}, which will be deleted with preview environment {}",
                            preview.name
                        ),
                        hint: format!("use a different volume for component {}", new.name),
                    });
                }
            }
        }
        // Without its own setting, a component would fall back to the shared one.
        let reconfigured = self
            .settings
            .keys()
            .filter_map(|key| key.component.as_ref());
        let reconfigured = reconfigured
            .filter(|name| !self.components.contains_key(*name))
            .filter_map(|name| self.old(name));
        for new in self.components.values().flatten().chain(reconfigured) {
            if let Some(preview) = self.preview_of(&new.name) {
                require_none(preview, &new.name, &self.shared_by_component(preview, new))?;
            }
        }
        for new in self.sources.values().flatten() {
            if let Some(preview) = self.preview_of(&new.component) {
                require_none(
                    preview,
                    &new.component,
                    &self.shared_by_source(preview, new),
                )?;
            }
        }
        Ok(())
    }

    /// All previews. A planned one precedes its stored version.
    fn previews(&self) -> impl Iterator<Item = &Preview> {
        self.preview.iter().chain(self.before.previews.0.values())
    }

    fn preview_of(&self, name: &ComponentName) -> Option<&Preview> {
        self.previews().find(|one| one.components.contains(name))
    }

    fn is_member(&self, preview: &Preview, name: &ComponentName) -> bool {
        self.preview_of(name)
            .is_some_and(|one| one.name == preview.name)
    }

    fn shared_by_component(&self, preview: &Preview, new: &Component) -> Vec<String> {
        let mut shared = Vec::new();
        for volume in &new.volumes {
            let source = &volume.source;
            match volume.kind {
                VolumeKind::Volume if !preview.volumes.contains(source) => {
                    shared.push(format!("external volume {source}"))
                }
                VolumeKind::Bind if !is_public(volume) => {
                    shared.push(format!("host path {source}"))
                }
                VolumeKind::Volume | VolumeKind::Bind | VolumeKind::Tmpfs | VolumeKind::Files => {}
            }
        }
        // Values are omitted, because driver options may contain a password.
        let privileges = new
            .privileges()
            .into_iter()
            .filter(|one| !is_contained(one));
        shared.extend(privileges.map(|one| format!("the field {}", one.field)));
        shared.extend(host_ports(new).map(|port| format!("host port {port}")));
        let networks = new
            .network_aliases
            .iter()
            .filter(|one| !preview.is_prefix_of(&one.network));
        shared.extend(networks.map(|one| format!("external network {}", one.network)));
        shared.extend(
            new.network_links
                .iter()
                .map(|one| format!("external link {}", one.name)),
        );
        let called = callees(new).chain(new.peers.iter().map(|one| &one.component));
        shared.extend(called.filter_map(|name| outside_component(preview, name)));
        shared.extend(
            new.cfg
                .iter()
                .filter_map(|one| self.shared_setting(&new.name, &one.name)),
        );
        if let Workload::Command(command) = &new.workload {
            shared.extend(command.cwd.iter().map(|path| format!("host path {path}")));
        }
        shared.dedup();
        shared
    }

    fn shared_by_source(&self, preview: &Preview, new: &Source) -> Vec<String> {
        let mut shared = Vec::from_iter(
            receivers(new)
                .into_iter()
                .filter_map(|name| outside_component(preview, &name)),
        );
        shared.extend(
            new.credentials()
                .into_iter()
                .filter_map(|name| self.shared_setting(&new.component, name)),
        );
        match &new.trigger {
            Trigger::Http(http) => {
                let host = http.host.as_deref();
                let is_served = |one: &Source| {
                    !preview.components.contains(&one.component)
                        && matches!(&one.trigger, Trigger::Http(other)
                            if covers(other.host.as_deref(), host) || covers(host, other.host.as_deref()))
                };
                if host.is_none() || self.all_sources().any(is_served) {
                    shared.push(format!(
                        "the shared hostname {} (choose another domain with --host)",
                        host.unwrap_or("*")
                    ));
                }
            }
            Trigger::Tcp(_) | Trigger::Sqs(_) => {
                shared.push(format!("{} event sources", new.trigger.name()))
            }
            Trigger::Cron(_) => {}
        }
        shared
    }

    fn shared_setting(&self, component: &ComponentName, name: &CfgName) -> Option<String> {
        let is_shared = self.resolve(component, name).component.is_none();
        is_shared.then(|| format!("shared setting {name}"))
    }
}

fn is_public(mount: &Volume) -> bool {
    let path = Path::new(&mount.source);
    // `Z` relabels the files, which locks other containers out.
    mount.read_only
        && !mount.has_option("Z")
        && PUBLIC_PATHS.iter().any(|one| path.starts_with(one))
}

fn outside_component(preview: &Preview, name: &ComponentName) -> Option<String> {
    (!preview.components.contains(name)).then(|| format!("component {name}"))
}

fn is_contained(privilege: &Privilege) -> bool {
    match privilege.kind {
        // Host paths are checked individually. Host processes have no other user to run as.
        PrivilegeKind::HostPath | PrivilegeKind::DaemonUser => true,
        PrivilegeKind::Ulimit | PrivilegeKind::Logging | PrivilegeKind::Priority => true,
        PrivilegeKind::Capability => SAFE_CAPABILITIES
            .split(' ')
            .any(|name| name.eq_ignore_ascii_case(privilege.value.trim_start_matches("CAP_"))),
        PrivilegeKind::Device => privilege.field == "gpus",
        PrivilegeKind::Network
        | PrivilegeKind::Privileged
        | PrivilegeKind::HostAccess
        | PrivilegeKind::SecurityOption
        | PrivilegeKind::HostNamespace
        | PrivilegeKind::Runtime
        | PrivilegeKind::VolumeDriver => false,
    }
}

fn require_none(
    preview: &Preview,
    component: &ComponentName,
    shared: &[String],
) -> Result<(), Denied> {
    if shared.is_empty() {
        return Ok(());
    }
    Err(Denied {
        message: format!(
            "preview environment {} is isolated, so {component} may not use {}",
            preview.name,
            shared.join(", ")
        ),
        hint:
            "for previews, pass a Compose override file with -f that replaces these fields or removes them with `!reset`"
                .to_owned(),
    })
}
