//! Carries the unknown parts of a JSON row over to its next value.
//!
//! Each part is remembered with the *address* of the object or list that holds it. An object with an
//! identity, such as a release, has the same address wherever it is in the row. So it keeps its fields
//! when it becomes history, and its successor does not inherit them.

use std::collections::BTreeMap;

use maelstrom_crdt::Row;
use serde_json::{Map, Value};

use crate::rows::json_row;

/// The fields that identify a snapshot, a release, a revision or a run within its row.
const IDENTITY_FIELDS: [&str; 5] = ["id", "number", "fingerprint", "planned", "attempt"];

#[derive(Debug, Default)]
pub(in crate::rows) struct UnknownParts {
    /// By the address of their object.
    fields: BTreeMap<String, Map<String, Value>>,
    /// By the address of their list.
    entries: BTreeMap<String, Vec<UnknownEntry>>,
}

#[derive(Debug)]
struct UnknownEntry {
    value: Value,
    /// The identity of the next known entry.
    successor: Option<String>,
}

impl UnknownParts {
    pub(super) fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.entries.is_empty()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Value> {
        self.entries.values().flatten().map(|entry| &entry.value)
    }

    /// Adds what `stored` has and `known` lacks.
    pub(super) fn collect(&mut self, stored: &Row, known: &Row) {
        if stored != known {
            self.collect_at("", &document(stored), &document(known));
        }
    }

    fn collect_at(&mut self, address: &str, stored: &Value, known: &Value) {
        match (stored, known) {
            (Value::Object(fields), Value::Object(known)) => {
                for (name, value) in fields {
                    if let Some(known) = known.get(name) {
                        self.collect_at(&field_address(address, name, known), value, known);
                    } else {
                        let unknown = self.fields.entry(address.to_owned()).or_default();
                        unknown.entry(name).or_insert_with(|| value.clone());
                    }
                }
            }
            (Value::Array(list), Value::Array(known)) => {
                // The known entries keep their order, so one pass pairs them up.
                let mut known = known.iter().peekable();
                for value in list {
                    if let Some(known) = known.next_if(|it| identity(it) == identity(value)) {
                        self.collect_at(&entry_address(address, known), value, known);
                    } else {
                        self.add_entry(address, value, known.peek().copied());
                    }
                }
            }
            _ => {}
        }
    }

    fn add_entry(&mut self, address: &str, value: &Value, successor: Option<&Value>) {
        let unknown = self.entries.entry(address.to_owned()).or_default();
        // Concurrent values of a history have most entries in common.
        if unknown.iter().all(|entry| entry.value != *value) {
            unknown.push(UnknownEntry {
                value: value.clone(),
                successor: successor.and_then(identity),
            });
        }
    }

    /// Adds the parts to a new value. Those of an object that is gone go with it.
    pub(super) fn restore(&self, row: &mut Row) {
        let mut new = document(row);
        self.restore_at("", &mut new);
        *row = json_row(&new);
    }

    fn restore_at(&self, address: &str, new: &mut Value) {
        match new {
            Value::Object(fields) => {
                for (name, value) in fields.iter_mut() {
                    self.restore_at(&field_address(address, name, value), value);
                }

                for (name, value) in self.fields.get(address).into_iter().flatten() {
                    fields.entry(name).or_insert_with(|| value.clone());
                }
            }
            Value::Array(list) => {
                for value in list.iter_mut() {
                    self.restore_at(&entry_address(address, value), value);
                }

                for entry in self.entries.get(address).into_iter().flatten() {
                    let position = list.iter().position(|it| identity(it) == entry.successor);
                    list.insert(position.unwrap_or(list.len()), entry.value.clone());
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
}

fn document(row: &Row) -> Value {
    serde_json::from_slice(&row.bytes).unwrap_or_default()
}

fn identity(value: &Value) -> Option<String> {
    let fields = IDENTITY_FIELDS.iter().filter_map(|name| value.get(name));
    let identity: String = fields.map(|field| format!("#{field}")).collect();
    (!identity.is_empty()).then_some(identity)
}

fn field_address(parent: &str, name: &str, value: &Value) -> String {
    identity(value).unwrap_or_else(|| format!("{parent}/{name}"))
}

/// Positions shift, so an entry without an identity is known by its content, and a replica by its location.
fn entry_address(parent: &str, value: &Value) -> String {
    let content = value.get("location").unwrap_or(value);
    identity(value).unwrap_or_else(|| format!("{parent}/{content}"))
}
