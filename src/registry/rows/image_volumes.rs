//! Registry rows for image-declared volumes. Stored separately because they are known only once a
//! node has the image, and outlive their component like the data.
//!
//! Volume locations are tracked in `node_bindings`.

use std::collections::BTreeMap;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::Component;
use maelstrom_model::component::{Volume, VolumeKind};

use super::owners::{self, Resource};
use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// Image-declared volumes by component. Each row maps container paths to volume names.
#[derive(Debug, Default)]
pub struct ImageVolumeRows(BTreeMap<ComponentName, Vec<Volume>>);

impl Rows for ImageVolumeRows {
    const KIND: Kind = Kind::VOLUMES;
    type Name = ComponentName;
    type Value = Vec<Volume>;
    type Stored = BTreeMap<String, String>;

    fn read(_: &ComponentName, register: &Register) -> Option<Vec<Volume>> {
        let names: BTreeMap<_, _> = super::decode_winner(register)?;
        Some(names.into_iter().map(volume).collect())
    }

    fn set(definitions: &mut Definitions, name: ComponentName, volumes: Option<Vec<Volume>>) {
        definitions.components.invalidate(&name);
        definitions.parsed.forget(&name);
        super::set(&mut definitions.image_volumes.0, name, volumes);
    }

    fn announce(_: &mut Definitions, name: ComponentName, changed: &mut Vec<ComponentName>) {
        changed.push(name);
    }
}

impl ImageVolumeRows {
    pub fn of(&self, name: &ComponentName) -> &[Volume] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Iterates over all declared volumes with their components.
    pub fn iter(&self) -> impl Iterator<Item = (&ComponentName, &Volume)> {
        let all = self.0.iter();
        all.flat_map(|(name, volumes)| volumes.iter().map(move |volume| (name, volume)))
    }
}

/// Records image-declared volumes as a map from container path to volume name. Paths that already
/// have a volume keep it.
pub fn declare(name: ComponentName, volumes: BTreeMap<String, String>) -> Edit {
    Edit::new(move |definitions, _| {
        let component = definitions.require_component(&name)?;
        let known = definitions.image_volumes.of(&name);
        let is_new = |target: &String| known.iter().all(|volume| volume.target != *target);
        let new: Vec<Volume> = volumes
            .into_iter()
            .filter(|(target, _)| is_new(target))
            .map(volume)
            .collect();
        if new.is_empty() {
            return Ok(EditOutcome::default());
        }

        let all = [known, &new].concat();
        let mut declared =
            Component::parse_known(&name, &component.to_doc(), &all).map_err(EditError::Invalid)?;
        declared.home.clone_from(&component.home);

        let mut writes = Vec::new();
        // Bind in the same edit, or the component would start on an arbitrary node first.
        if let Some(mut binding) = definitions.planned_binding(&name) {
            binding
                .volumes
                .extend(declared.kept_volumes().into_iter().map(str::to_owned));
            if declared.needs_binding(&binding) {
                writes = definitions.node_bindings.replaced(&name, &binding)?;
            }
        }

        let paths: Vec<&str> = new.iter().map(|volume| &*volume.target).collect();
        let effect = if declared.persistent_image_volumes().next().is_some() {
            "so a persistent volume was added, and the component runs one instance"
        } else {
            "which is not persistent, because the component can have several instances; mount a named volume there to keep its files"
        };
        let text = format!(
            "the image declares a volume at {}, {effect}",
            paths.join(", ")
        );

        writes.push(write(&name, all.iter())?);
        Ok(EditOutcome::of(writes).logged(AuditEntry::put(definitions, &name, text)))
    })
}

/// Removes a volume from image declarations and from bindings to `node`, after its last known copy
/// was deleted there. It keeps its owner if it can still be restored.
pub fn forget(volume: String, node: NodeId) -> Edit {
    Edit::new(move |definitions, _| {
        let mut writes = definitions.node_bindings.without(&volume, node)?;
        writes.extend(definitions.volume_moves.without(&volume)?);

        let all = &definitions.image_volumes;
        for (name, _) in all.iter().filter(|(_, mount)| mount.source == volume) {
            let others = all.of(name).iter().filter(|mount| mount.source != volume);
            writes.push(write(name, others)?);
        }

        if let Some(mut owner) = definitions.owners.of_volume(&volume).cloned() {
            // The next volume of this name is no clone, and so must not be refreshed.
            owner.clone_of = None;
            let stays = definitions.snapshots.get(&volume).is_some()
                || !definitions.users(&volume).is_empty();
            writes.push(owners::write(
                &Resource::Volume(volume),
                stays.then_some(&owner),
            )?);
        }
        Ok(EditOutcome::of(writes))
    })
}

/// Builds a volume mount from its container path and volume name.
pub fn volume((target, source): (String, String)) -> Volume {
    Volume {
        kind: VolumeKind::Volume,
        source,
        target,
        read_only: false,
        options: String::new(),
        seed: None,
    }
}

/// Builds the write for a component's declared volumes. Deletes the row if there are none.
fn write<'a>(
    name: &ComponentName,
    volumes: impl Iterator<Item = &'a Volume>,
) -> Result<Write, EditError> {
    let names: BTreeMap<&str, &str> = volumes
        .map(|volume| (&*volume.target, &*volume.source))
        .collect();
    ImageVolumeRows::write(name, (!names.is_empty()).then(|| json_row(&names)))
}
