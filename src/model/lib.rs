//! Domain model: user definitions and node reports, as types that hold only valid values. Each
//! value is parsed once, and every validation error names the field, the value and what is allowed.
//!
//! Performs no I/O.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod address;
pub mod alert;
pub mod aliases;
pub mod authority;
pub mod bake;
pub mod blob;
pub mod cfg;
pub mod component;
pub mod constraint;
pub mod encrypted;
pub mod event_kind;
pub mod failover;
pub mod failure;
mod fields;
pub mod image;
pub mod instance;
pub mod node_change;
pub mod node_mode;
pub mod node_option;
pub mod node_target;
pub mod overrides;
mod reader;
pub mod reason;
pub mod role;
pub mod schedule;
pub mod schema;
pub mod seed;
pub mod shell_words;
pub mod snapshot;
pub mod source;
pub mod suggest;
pub mod terminal;
pub mod text;
pub mod units;
pub mod validation;
pub mod volume_move;
pub mod volume_restore;
pub mod volume_state;

pub use component::Component;
pub use source::Source;
pub use validation::{FieldError, ValidationErrors, ValueError};

/// Maximum size of a definition's canonical JSON in bytes. Every node stores every definition, and
/// changes replicate it whole. 256 KiB matches the event size limit of hosted event buses; a
/// thousand such definitions take a quarter of a gigabyte per node.
pub const DOCUMENT_MAX: usize = 256 * 1024;

/// Adds an error if a definition is larger than [`DOCUMENT_MAX`].
fn check_size(doc: &serde_json::Value, errors: &mut reader::Errors) {
    let size = serde_json::to_vec(doc).map_or(usize::MAX, |bytes| bytes.len());
    if size > DOCUMENT_MAX {
        let problem = format!("is {size} bytes long");
        errors.add(
            "document",
            String::new(),
            ValueError::new(problem, format!("at most {DOCUMENT_MAX} bytes")),
        );
    }
}
