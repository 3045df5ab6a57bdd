//! The kinds of rows in the registry. Each kind is one file below, which has everything about it: its
//! number and key, how concurrent values are merged, its typed view, and its edits with their entries
//! for the event log. A new kind is such a file, its `mod` here, and one line in `kinds!`.
//!
//! `orders` is the shortest example, with a merge of its own. `put` and `remove` in `settings` show the
//! usual edits, with versions and secrets.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::catalog::{Catalog, on_all_cores};
use super::edit::{Edit, EditError};
use crate::base::id::ComponentName;
use crate::base::time::Wall;
use crate::crdt::{Expect, Key, Kind, PutError, Register, Registry, Row, Sibling, Version, Write};

pub(crate) mod alert_ledgers;
pub(crate) mod alerts;
pub(crate) mod certificates;
pub(crate) mod components;
pub(crate) mod homes;
pub(crate) mod image_volumes;
pub(crate) mod keyring;
pub(crate) mod node_labels;
pub(crate) mod nodes;
pub(crate) mod orders;
pub(crate) mod projects;
pub(crate) mod releases;
pub(crate) mod revisions;
pub(crate) mod runs;
pub(crate) mod settings;
pub(crate) mod sources;
pub(crate) mod tls_keys;
pub(crate) mod tokens;
pub(crate) mod used_tickets;
pub(crate) mod volume_claims;
pub(crate) mod volume_moves;

/// The format of the rows that this version writes.
const ROW_FORMAT: u16 = 1;

/// One kind of row. The type that implements this is the view of all rows of the kind, and a field of
/// [`Definitions`].
pub(crate) trait Rows: Default {
    /// Stored in each key, so it never changes. A new kind writes `Kind(N)` with an N from 27 on; two
    /// kinds with one number do not compile. Messages show it as `kind-N`, unless [`Kind`] has a name for it.
    const KIND: Kind;

    /// What tells the rows of this kind apart. A row whose name cannot be parsed is ignored.
    type Name: FromStr + Display + Send;
    type Value: Send;

    /// Parses a row, and merges the values that were written at the same time: [`Register::winner`]
    /// lets the latest one win. `None` if the row is deleted or this version cannot read it.
    fn read(name: &Self::Name, register: &Register) -> Option<Self::Value>;

    /// Puts a value into the view, or removes it. The change may not be durable yet.
    fn set(definitions: &mut Definitions, name: Self::Name, value: Option<Self::Value>);

    /// Called when a change is durable or undone. Adds the components that the node task has to look at
    /// again to `changed`.
    fn announce(_catalog: &Catalog, _name: Self::Name, _changed: &mut Vec<ComponentName>) {}

    /// Only for a row that [`components::remove`] deletes with its component: that component, and the
    /// edit that puts the row back as it is now. The module `removed_along` says when that is needed.
    fn restore(_definitions: &Definitions, _name: Self::Name) -> Option<(ComponentName, Edit)> {
        None
    }

    /// The key of a row. A secret is encrypted for it before the edit, with `Catalog::cluster_key`.
    fn key(name: &Self::Name) -> Result<Key, EditError> {
        Ok(Key::new(Self::KIND, &name.to_string()).map_err(PutError::from)?)
    }

    /// The write that replaces a row. `None` deletes it.
    fn write(name: &Self::Name, row: Option<Row>) -> Result<Write, EditError> {
        Self::write_if(name, row, Expect::Any)
    }

    /// The same, if the row is as expected.
    fn write_if(name: &Self::Name, row: Option<Row>, expect: Expect) -> Result<Write, EditError> {
        let key = Self::key(name)?;
        Ok(Write { key, row, expect })
    }
}

/// Makes [`Definitions`] and [`Definition`] from the list of kinds: for each its module and its type.
macro_rules! kinds {
    ($($field:ident: $rows:ident,)+) => {
        $(use $field::$rows;)+

        /// The views of all rows. Only the registry writer changes them.
        #[derive(Debug, Default)]
        pub(crate) struct Definitions {
            $(pub(crate) $field: $rows,)+
        }

        /// One row that was parsed, and is not yet in its view.
        #[expect(clippy::enum_variant_names, reason = "each has the name of its kind")]
        pub(crate) enum Definition {
            $($rows(<$rows as Rows>::Name, Option<<$rows as Rows>::Value>),)+
        }

        impl Definition {
            /// `None` if this version knows no such kind or name.
            #[deny(unreachable_patterns)]
            pub(crate) fn read(key: &Key, register: Option<&Register>) -> Option<Self> {
                match key.kind() {
                    $($rows::KIND => {
                        let name = key.name().parse().ok()?;
                        let value = register.and_then(|register| $rows::read(&name, register));
                        Some(Self::$rows(name, value))
                    })+
                    _ => None,
                }
            }
        }

        impl Definitions {
            pub(crate) fn set(&mut self, definition: Definition) {
                match definition {
                    $(Definition::$rows(name, value) => $rows::set(self, name, value),)+
                }
            }

            /// See [`Rows::restore`].
            pub(super) fn restore(&self, key: &Key) -> Option<(ComponentName, Edit)> {
                match key.kind() {
                    $($rows::KIND => $rows::restore(self, key.name().parse().ok()?),)+
                    _ => None,
                }
            }
        }

        /// See [`Rows::announce`].
        pub(super) fn announce(catalog: &Catalog, key: &Key, changed: &mut Vec<ComponentName>) {
            match key.kind() {
                $($rows::KIND => {
                    let name = key.name().parse().into_iter();
                    name.for_each(|name| $rows::announce(catalog, name, changed));
                })+
                _ => {}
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
    homes: HomeRows,
    orders: OrderRows,
    image_volumes: ImageVolumeRows,
    volume_claims: ClaimRows,
    volume_moves: MoveRows,
    projects: ProjectRows,
    releases: ReleaseRows,
    alerts: AlertRows,
    alert_ledgers: AlertLedgerRows,
    certificates: CertificateRows,
    tls_keys: TlsKeyRows,
    keyring: KeyringRows,
    tokens: TokenRows,
    used_tickets: UsedTicketRows,
    node_labels: NodeLabelRows,
}

impl Definitions {
    /// Reads the whole registry. A row that this version cannot read is left out with a warning and
    /// stays stored.
    pub(crate) fn of(registry: &Registry) -> Self {
        let mut all = Self::default();
        let rows: Vec<(&Key, &Register)> = registry.registers().collect();
        let read = on_all_cores(&rows, |(key, register)| {
            Definition::read(key, Some(register))
        });
        read.into_iter().flatten().for_each(|one| all.set(one));
        // A node that starts looks at all components anyway.
        all.homes.take_changed();
        all
    }
}

/// A definition and the state of its row.
#[derive(Debug, Clone)]
pub(crate) struct Entry<T> {
    pub(crate) value: Arc<T>,
    pub(crate) version: Version,
    pub(crate) updated: Wall,
    /// Concurrent writes with another value, which no user has resolved yet. Nearly always empty.
    pub(crate) others: Vec<Sibling>,
}

fn entry<T, E: Display>(
    register: &Register,
    parse: impl FnOnce(&serde_json::Value) -> Result<T, E>,
    name: &str,
) -> Option<Entry<T>> {
    let row = register.winner()?;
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
                format = row.format,
                error,
                "ignoring a row of the registry that cannot be read"
            );
            None
        }
    }
}

/// The row that stores a value as JSON.
pub(crate) fn json_row(value: &impl Serialize) -> Row {
    // Only a map whose keys are no strings cannot be serialized, and no row has one.
    row(serde_json::to_vec(value).unwrap_or_default())
}

fn row(bytes: Vec<u8>) -> Row {
    Row {
        format: ROW_FORMAT,
        bytes: bytes.into(),
    }
}

/// Decodes a last-writer-wins JSON row.
fn decode_winner<T: DeserializeOwned>(register: &Register) -> Option<T> {
    serde_json::from_slice(&register.winner()?.bytes).ok()
}

/// Decodes the concurrent values of a JSON row, for the caller to merge. Skips unreadable ones.
fn decode_siblings<T: DeserializeOwned>(register: &Register) -> impl Iterator<Item = T> {
    values(register).filter_map(|bytes| serde_json::from_slice(bytes).ok())
}

/// The bytes of all values that were written at the same time, the latest first. Deletes and rows of
/// other formats are left out.
fn values(register: &Register) -> impl Iterator<Item = &[u8]> {
    let rows = register
        .siblings()
        .iter()
        .filter_map(|one| one.row.as_ref());
    let rows = rows.filter(|row| row.format == ROW_FORMAT);
    rows.map(|row| &*row.bytes)
}

/// Puts a value into a view, or removes the value that is there. Returns the earlier value.
fn set<K: Ord, V>(view: &mut BTreeMap<K, V>, name: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => view.insert(name, value),
        None => view.remove(&name),
    }
}
