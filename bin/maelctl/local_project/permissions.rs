//! Records the permissions that projects have on this machine. No other user of the cluster may grant them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use maelstrom_compose::Permission;
use maelstrom_sys::atomic_file::{self, Durability};

fn file() -> Option<PathBuf> {
    Some(crate::config::xdg_dir("XDG_CONFIG_HOME", ".config")?.join("consent.json"))
}

/// The local permissions of the project in `dir`. An unreadable file grants nothing.
pub(crate) fn granted(dir: &Path) -> BTreeSet<Permission> {
    let stored = || load(&file()?).ok()?.remove(dir);
    stored().unwrap_or_default()
}

/// The local permissions by project directory.
fn load(file: &Path) -> io::Result<BTreeMap<PathBuf, BTreeSet<Permission>>> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Records the local permissions among `granted` for the project in `dir`. An unreadable file stays as
/// it is, because it has those of the other projects.
pub(crate) fn remember(dir: &Path, granted: &BTreeSet<Permission>) -> io::Result<()> {
    let mut local = granted.clone();
    local.retain(|permission| permission.kind.is_local());
    let Some(file) = file().filter(|_| !local.is_empty()) else {
        return Ok(());
    };

    let unreadable = |error| io::Error::other(format!("cannot read {}: {error}", file.display()));
    let mut all = load(&file).map_err(unreadable)?;
    let known = all.entry(dir.to_owned()).or_default();
    if local.is_subset(known) {
        return Ok(());
    }
    known.extend(local);

    fs::create_dir_all(file.with_file_name(""))?;
    atomic_file::write(&file, &serde_json::to_vec_pretty(&all)?, Durability::Synced)
}
