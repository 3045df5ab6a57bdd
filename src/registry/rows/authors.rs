//! Records which inputs of components a non-admin wrote. Inputs without a row are trusted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, decode_siblings, json_row};
use crate::base::id::{ComponentName, SourceName};
use crate::base::time::Wall;
use crate::crdt::{Kind, Register};
use crate::model::cfg::CfgKey;
use crate::model::component::NetworkAlias;
use crate::registry::access::Token;
use crate::registry::edit::{Edit, EditOutcome};

/// Something that influences what a component does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Input {
    Definition(ComponentName),
    /// The earlier definitions, which a rollback may restore.
    Revisions(ComponentName),
    /// A reference from the first component to the second, which lets it run the second.
    Call(ComponentName, ComponentName),
    /// A component's membership in a network under one name.
    Alias(ComponentName, NetworkAlias),
    Setting(CfgKey),
    Source(SourceName),
    Volume(String),
}

impl Input {
    /// The row name, which is also shown in errors.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Definition(name) => format!("component {name}"),
            Self::Revisions(name) => format!("revisions of {name}"),
            Self::Call(from, to) => format!("reference from {from} to {to}"),
            Self::Alias(of, alias) => format!("alias {}@{} of {of}", alias.name, alias.network),
            Self::Setting(key) => format!("setting {}", key.row_name()),
            Self::Source(name) => format!("event source {name}"),
            Self::Volume(name) => format!("volume {name}"),
        }
    }

    /// How an admin makes this input trusted.
    pub(crate) fn remedy(&self) -> String {
        let command = match self {
            Self::Definition(name)
            | Self::Revisions(name)
            | Self::Call(name, _)
            | Self::Alias(name, _) => {
                return format!(
                    "an admin must review the definition with `maelctl comp show {name}`, and \
                     resubmit the full definition with `maelctl comp put {name} ...`"
                );
            }
            Self::Setting(key) => format!("cfg put {}", key.flags()),
            Self::Source(name) => format!("es put {name}"),
            Self::Volume(name) => {
                return format!(
                    "an admin must review the volume's data and mark it as trusted with `maelctl volume accept {name}`, or else remove the volume"
                );
            }
        };
        format!(
            "an admin must review what the token wrote and resubmit it with `maelctl {command} ...`, or else remove it"
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Author {
    pub(crate) token: Token,
    /// The component that the input is removed with.
    pub(crate) component: Option<ComponentName>,
    /// Makes every write distinct, so that it survives a concurrent deletion of the row.
    pub(crate) at: Wall,
}

/// Authors by [`Input::name`].
#[derive(Debug, Default)]
pub(crate) struct AuthorRows(pub(crate) BTreeMap<String, Author>);

impl Rows for AuthorRows {
    const KIND: Kind = Kind(33);
    type Name = String;
    type Value = Author;

    /// A write wins over a concurrent deletion, because the token's input may have won too.
    fn read(_: &String, register: &Register) -> Option<Author> {
        decode_siblings(register).next()
    }

    fn set(definitions: &mut Definitions, name: String, author: Option<Author>) {
        super::set(&mut definitions.authors.0, name, author);
    }

    fn restore(definitions: &Definitions, name: String) -> Option<(ComponentName, Edit)> {
        let author = definitions.authors.0.get(&name)?;
        let write = Self::write(&name, Some(json_row(author)));
        Some((
            author.component.clone()?,
            Edit::new(|_, _| Ok(EditOutcome::of([write?]))),
        ))
    }
}

impl AuthorRows {
    pub(crate) fn of(&self, input: &Input) -> Option<&Token> {
        self.0.get(&input.name()).map(|author| &author.token)
    }
}

/// Marks the current data of a volume as trusted.
pub(crate) fn trust_volume(volume: &str) -> Edit {
    let name = Input::Volume(volume.to_owned()).name();
    Edit::new(move |definitions, _| {
        let write = definitions
            .authors
            .0
            .get(&name)
            .map(|_| AuthorRows::write(&name, None));
        Ok(EditOutcome::of(write.transpose()?))
    })
}
