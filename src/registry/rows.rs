//! Registry row kinds. Each submodule defines one kind: its number, key, merge rule, typed view,
//! edits and audit entries. To add a kind, add a module here, a line in `kinds!`, and a fixture in
//! `tests/compatibility`.
//!
//! `overrides` is the smallest example with a custom merge. `put` and `remove` in `settings` show
//! typical edits with versions and secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{
    Key, Kind, PutError, Register, Registry, Row, Sibling, Version, Write, WritePrecondition,
};
use maelstrom_migrations::upgrade_row;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::edit::{Edit, EditError};

pub mod alerts;
pub mod certificates;
pub mod checkouts;
pub mod components;
#[cfg(test)]
mod convergence;
pub mod encryption;
pub mod failovers;
pub mod image_volumes;
pub mod keyring;
pub mod node_bindings;
pub mod node_labels;
pub mod nodes;
pub mod notification_logs;
pub mod observations;
pub mod offsite;
pub mod overrides;
pub mod owners;
pub mod previews;
pub mod project_nodes;
pub mod projects;
pub mod queued_events;
pub mod releases;
pub mod revisions;
pub mod runs;
pub mod settings;
pub mod snapshot_keys;
pub mod snapshot_policies;
pub mod snapshots;
pub mod sources;
pub mod tls_keys;
pub mod tokens;
pub mod unknown;
pub mod updates;
pub mod used_tickets;
pub mod volume_claims;
pub mod volume_moves;
pub mod volume_restores;

use unknown::{Sealed, Stored, Unknown, UnknownRows, Whole};

/// The format of the rows that this version writes.
const ROW_FORMAT: u16 = 1;

/// A kind of registry row. The implementing type is the in-memory view of all rows of that kind,
/// and a field of [`Definitions`].
pub trait Rows: Default {
    /// The row kind's number. Stored in each key, so it must never change. New kinds use `Kind(N)`
    /// with N of 27 or more; duplicates fail to compile. Displayed as `kind-N` unless [`Kind`] has
    /// a name for it.
    const KIND: Kind;

    /// Row identifier within the kind. Rows with unparsable names are ignored.
    type Name: FromStr + Display + Send;
    type Value: Send;
    /// What each sibling decodes to, by which the [`unknown`] module finds what a newer version has added.
    type Stored: Stored;

    /// Parses a row and merges concurrent values; [`Register::winner`] gives last-writer-wins.
    /// `None` if the row is deleted or unreadable by this version.
    fn read(name: &Self::Name, register: &Register) -> Option<Self::Value>;

    /// Puts a value into the view, or removes it. The change may not be durable yet.
    fn set(definitions: &mut Definitions, name: Self::Name, value: Option<Self::Value>);

    /// Called when a change is committed or rolled back. Adds the components that need reconciling
    /// to `changed`.
    fn announce(
        _definitions: &mut Definitions,
        _name: Self::Name,
        _changed: &mut Vec<ComponentName>,
    ) {
    }

    /// For rows that [`components::remove`] cascade-deletes, returns the owning component and an
    /// edit restoring the current value. See the `cascade` module.
    fn restore(_definitions: &Definitions, _name: Self::Name) -> Option<(ComponentName, Edit)> {
        None
    }

    /// Returns a row's registry key. Secrets encrypted with `Catalog::cluster_key` are
    /// cryptographically bound to this key.
    fn key(name: &Self::Name) -> Result<Key, EditError> {
        Ok(Key::new(Self::KIND, &name.to_string()).map_err(PutError::from)?)
    }

    /// Builds an unconditional write that replaces a row, or deletes it if `row` is `None`.
    fn write(name: &Self::Name, row: Option<Row>) -> Result<Write, EditError> {
        Self::write_if(name, row, WritePrecondition::Any)
    }

    /// Like `write`, but conditional on `expect`.
    fn write_if(
        name: &Self::Name,
        row: Option<Row>,
        expect: WritePrecondition,
    ) -> Result<Write, EditError> {
        let key = Self::key(name)?;
        Ok(Write { key, row, expect })
    }
}

/// Generates [`Definitions`], and the functions that dispatch on a row's kind, from `module: Type` pairs.
macro_rules! kinds {
    ($($field:ident: $rows:ident,)+) => {
        $(use $field::$rows;)+

        /// All kinds, with their names.
        const KINDS: &[(Kind, &str)] = &[$(($rows::KIND, stringify!($field)),)+];

        /// The views of all rows. Only the registry writer changes them.
        #[derive(Debug, Default)]
        pub struct Definitions {
            $(pub $field: $rows,)+
            pub unknown: UnknownRows,
            parsed: releases::ParsedDefinitions,
        }

        #[derive(Debug)]
        #[expect(clippy::enum_variant_names, reason = "each is named after its kind")]
        enum RowValue {
            $($rows(<$rows as Rows>::Name, Option<<$rows as Rows>::Value>),)+
        }

        impl ParsedRow {
            /// Parses a row. `None` for an unknown kind or invalid name.
            #[deny(unreachable_patterns)]
            pub fn read(key: &Key, register: Option<&Register>) -> Option<Self> {
                match key.kind() {
                    $($rows::KIND => Self::read_as::<$rows>(key, register, RowValue::$rows),)+
                    _ => None,
                }
            }

            #[cfg(test)]
            fn reencode(key: &Key, row: &Row) -> Option<Row> {
                match key.kind() {
                    $($rows::KIND => <$rows as Rows>::Stored::reencode(row),)+
                    _ => None,
                }
            }
        }

        impl Definitions {
            fn set_value(&mut self, value: RowValue) {
                match value {
                    $(RowValue::$rows(name, value) => $rows::set(self, name, value),)+
                }
            }

            /// Dispatches to [`Rows::restore`] for the key's row kind.
            pub(super) fn restore(&self, key: &Key) -> Option<(ComponentName, Edit)> {
                match key.kind() {
                    $($rows::KIND => $rows::restore(self, key.name().parse().ok()?),)+
                    _ => None,
                }
            }

            /// Returns the components to reconcile once these rows are committed or rolled back.
            pub fn announce(&mut self, keys: &[Key]) -> Vec<ComponentName> {
                let mut changed = Vec::new();
                for key in keys {
                    match key.kind() {
                        $($rows::KIND => {
                            let name = key.name().parse().into_iter();
                            name.for_each(|name| $rows::announce(self, name, &mut changed));
                        })+
                        _ => {}
                    }
                }

                if keys.iter().any(|key| unknown::places_components(key.kind())) {
                    changed.extend(self.node_bindings.take_changed());
                }
                changed
            }
        }
    };
}

kinds! {
    components: ComponentRows,
    sources: SourceRows,
    settings: SettingRows,
    nodes: NodeRows,
    revisions: RevisionRows,
    runs: RunRows,
    queued_events: QueuedEventRows,
    node_bindings: NodeBindingRows,
    overrides: OverrideRows,
    observations: ObservationRows,
    image_volumes: ImageVolumeRows,
    volume_claims: VolumeClaimRows,
    volume_moves: VolumeMoveRows,
    volume_restores: RestoreProposalRows,
    failovers: FailoverRows,
    snapshots: SnapshotRows,
    snapshot_keys: SnapshotKeyRows,
    snapshot_policies: SnapshotPolicyRows,
    owners: OwnerRows,
    previews: PreviewRows,
    projects: ProjectRows,
    project_nodes: ProjectNodeRows,
    releases: ReleaseRows,
    checkouts: CheckoutRows,
    updates: UpdateRows,
    alerts: AlertRows,
    notification_logs: NotificationLogRows,
    certificates: CertificateRows,
    tls_keys: TlsKeyRows,
    keyring: KeyringRows,
    offsite: OffsiteRows,
    tokens: TokenRows,
    used_tickets: UsedTicketRows,
    node_labels: NodeLabelRows,
}

/// A parsed row that has not been applied to its view yet.
#[derive(Debug)]
pub struct ParsedRow {
    key: Key,
    value: RowValue,
    unknown: Option<Unknown>,
}

impl ParsedRow {
    fn read_as<R: Rows>(
        key: &Key,
        register: Option<&Register>,
        variant: fn(R::Name, Option<R::Value>) -> RowValue,
    ) -> Option<Self> {
        let name = key.name().parse().ok()?;
        let upgraded = register.and_then(|it| it.converted(|row| upgrade_row(R::KIND, row)));
        let register = upgraded.as_ref().or(register);

        let value = register.and_then(|register| R::read(&name, register));
        Some(Self {
            key: key.clone(),
            unknown: register.and_then(|register| Unknown::of::<R>(register, value.is_some())),
            value: variant(name, value),
        })
    }
}

/// Names a row for an operator, such as `snapshots/shop_data`.
pub fn label(key: &Key) -> String {
    let kind = KINDS.iter().find(|(kind, _)| *kind == key.kind());
    format!("{}/{}", kind.map_or("", |(_, name)| name), key.name())
}

impl Definitions {
    pub fn set(&mut self, row: ParsedRow) {
        self.set_value(row.value);

        let kind = row.key.kind();
        if self.unknown.set(row.key, row.unknown) && unknown::places_components(kind) {
            // An unreadable row does not say which components it concerns.
            for name in self.names().cloned().collect::<Vec<_>>() {
                self.components.invalidate(&name);
                self.node_bindings.note_changed(name);
            }
        }
    }

    /// Reads the whole registry.
    pub fn of(registry: &Registry) -> Self {
        registry
            .registers()
            .filter_map(|(key, register)| ParsedRow::read(key, Some(register)))
            .collect()
    }
}

impl FromIterator<ParsedRow> for Definitions {
    fn from_iter<I: IntoIterator<Item = ParsedRow>>(rows: I) -> Self {
        let mut all = Self::default();
        rows.into_iter().for_each(|row| all.set(row));
        // Discard the change set: all components are reconciled at startup anyway.
        all.node_bindings.take_changed();
        all
    }
}

/// A definition and the state of its row.
#[derive(Debug, Clone)]
pub struct Entry<T> {
    pub value: Arc<T>,
    pub version: Version,
    pub updated: Wall,
    /// Unresolved conflicting siblings. Almost always empty.
    pub others: Vec<Sibling>,
}

fn entry<T, E: Display>(
    register: &Register,
    parse: impl FnOnce(&serde_json::Value) -> Result<T, E>,
    name: &str,
) -> Option<Entry<T>> {
    let row = winner(register)?;
    let value = match serde_json::from_slice(&row.bytes) {
        Ok(doc) => parse(&doc).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };

    match value {
        Ok(value) => Some(Entry {
            value: Arc::new(value),
            version: register.version(),
            updated: register.latest().wall(),
            others: if register.is_conflict() {
                register
                    .siblings()
                    .iter()
                    .filter(|other| other.row.as_ref() != Some(row))
                    .cloned()
                    .collect()
            } else {
                Vec::new()
            },
        }),
        Err(error) => {
            tracing::warn!(
                name,
                error,
                "ignoring an unreadable entry in the cluster state"
            );
            None
        }
    }
}

/// Serializes a value as a JSON registry row.
pub fn json_row(value: &impl Serialize) -> Row {
    // Serialization fails only for non-string map keys, which no row has.
    row(serde_json::to_vec(value).unwrap_or_default())
}

fn row(bytes: Vec<u8>) -> Row {
    Row {
        format: ROW_FORMAT,
        bytes: bytes.into(),
    }
}

/// The value of a last-writer-wins row, unless it has another format.
fn winner(register: &Register) -> Option<&Row> {
    register.winner().filter(|row| row.format == ROW_FORMAT)
}

/// Decodes a last-writer-wins JSON row.
fn decode_winner<T: DeserializeOwned>(register: &Register) -> Option<T> {
    serde_json::from_slice(&winner(register)?.bytes).ok()
}

/// Decodes the concurrent values of a JSON row, for the caller to merge. Skips unreadable ones.
fn decode_siblings<T: DeserializeOwned>(register: &Register) -> impl Iterator<Item = T> {
    values(register).filter_map(|bytes| serde_json::from_slice(bytes).ok())
}

/// Iterates over sibling values, newest first, skipping tombstones and other formats.
fn values(register: &Register) -> impl Iterator<Item = &[u8]> {
    let rows = register
        .siblings()
        .iter()
        .filter_map(|sibling| sibling.row.as_ref())
        .filter(|row| row.format == ROW_FORMAT);
    rows.map(|row| &*row.bytes)
}

/// Puts a value into a view, or removes the value that is there. Returns the earlier value.
fn set<K: Ord, V>(view: &mut BTreeMap<K, V>, name: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => view.insert(name, value),
        None => view.remove(&name),
    }
}

/// Lists a name under the keys `after` instead of `before`.
fn reindex<'a, K: Ord + Clone + 'a, N: Ord + Clone>(
    index: &mut BTreeMap<K, BTreeSet<N>>,
    name: &N,
    before: impl IntoIterator<Item = &'a K>,
    after: impl IntoIterator<Item = &'a K>,
) {
    for key in before {
        if let Some(names) = index.get_mut(key) {
            names.remove(name);
            if names.is_empty() {
                index.remove(key);
            }
        }
    }

    for key in after {
        index.entry(key.clone()).or_default().insert(name.clone());
    }
}
