//! The owner and mode of a secret or config that is mounted from a setting.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use maelstrom_admin::api::FileAccess;
use maelstrom_model::Component;
use maelstrom_model::cfg::FilePermissions;
use serde_json::{Value as Json, json};

use super::ComposeFiles;
use super::service::Service;
use super::yaml::{Node, Value};

const OTHERS_READ: u32 = 0o004;

/// Rewrites a `mode` that YAML reads as a decimal number, while it is known to be unquoted. All others
/// are octal.
pub(super) fn spell_in_octal(mode: &mut Node) {
    let decimal = mode.text().filter(|text| !text.starts_with('0'));
    let number = decimal.and_then(|text| text.parse::<u32>().ok());
    if let Some(number) = number.filter(|number| mode.is_plain && *number <= 0o777) {
        mode.value = Value::Text(format!("0{number:o}"));
    }
}

impl Service<'_> {
    /// Mounts the setting `name` as `item` of `secrets` or `configs` asks. `source` is the file that has
    /// its value, with its path if it is on this machine.
    pub(super) fn mount_setting(
        &mut self,
        item: &Node,
        name: &str,
        target: &str,
        source: Option<(FileAccess, Option<&Path>)>,
        files: &ComposeFiles,
    ) {
        let mut entry = json!({"name": name, "file": target});
        // A host process runs as the daemon's user, who alone can read its files.
        if self.doc.get("image").is_some() {
            let kept = source.and_then(|(_, path)| self.deployed_owner(name, path, files));
            for (key, value) in self.file_permissions(item, source.map(|it| it.0), kept) {
                entry[key] = value;
            }
        }
        self.push("cfg", item, entry);
    }

    /// The owner of the private file that is deployed, if `source` merely belongs to whoever has checked
    /// out the project. A deploy by a colleague or by CI would otherwise lock the service out.
    fn deployed_owner(
        &self,
        name: &str,
        source: Option<&Path>,
        files: &ComposeFiles,
    ) -> Option<(u32, u32)> {
        if let Some(source) = source
            && source.metadata().ok()?.uid() != files.dir.metadata().ok()?.uid()
        {
            return None;
        }

        let doc = &files.hosts.last_components.get(&self.component)?.definition;
        let deployed = Component::parse_lossy(&self.component.parse().ok()?, doc)?;
        let entry = deployed.cfg.iter().find(|it| it.name.as_str() == name)?;
        let FilePermissions { uid, gid, mode } = entry.permissions?;
        (mode & OTHERS_READ == 0).then_some((uid, gid))
    }

    /// What differs from a file of root's that every user can read. `kept` replaces the owner of `source`.
    fn file_permissions(
        &self,
        item: &Node,
        source: Option<FileAccess>,
        kept: Option<(u32, u32)>,
    ) -> Vec<(&'static str, Json)> {
        let given = |key: &str| item.get_text(key).filter(|text| !text.is_empty());
        let private = source.as_ref().filter(|it| it.mode & OTHERS_READ == 0);

        let mut fields = Vec::new();
        let inherited = private.map(|it| format!("0{:o}", it.mode));
        let mode = given("mode").or(inherited.as_deref());
        fields.extend(mode.map(|mode| ("mode", Json::from(mode))));
        let is_public = mode
            .and_then(|mode| FilePermissions::parse_mode(mode).ok())
            .is_none_or(|mode| mode & OTHERS_READ != 0);

        // Compose mounts the source as it is, so whoever reads it there must get it here: the owner of a
        // private file, and otherwise the service's user.
        let user = self.node.get_text("user").unwrap_or_default();
        let (uid, gid) = user.split_once(':').unwrap_or((user, ""));
        let owner = kept
            .or_else(|| source.as_ref().map(|it| (it.uid, it.gid)))
            .unzip();
        for (key, of_service, of_source) in [("uid", uid, owner.0), ("gid", gid, owner.1)] {
            let of_service = of_service.parse::<u32>().ok().filter(|_| private.is_none());
            let default = of_service.or(of_source).filter(|_| !is_public);
            let id = given(key)
                .map(Json::from)
                .or_else(|| default.map(Json::from));
            fields.extend(id.map(|id| (key, id)));
        }
        fields
    }
}
