//! `fields!` describes the fields of a definition, one entry for each. Documents are read and
//! written from these entries, so what is written can always be read.
//!
//! ```text
//! /// Help text
//! #[flag(Heading, position, "VALUE_NAME", option = value)]
//! member: live "name in the document" how_to_read(arguments) = default => how_to_write,
//! ```
//!
//! - `#[flag]` gives a component field a [`Flag`](super::schema::Flag) in `maelctl comp put|set`. The help
//!   text is also the field's description in the JSON Schema.
//! - `live` means that running instances do not depend on the field: a change replaces none.
//! - `how_to_read` is a method of [`Field`](super::reader::Field).
//! - The default may depend on members above. Without one, the member is an `Option`.
//! - Without `how_to_write`, [`ToDocValue`] says how the value is written.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, ProjectName};
use serde_json::{Map, Value, json};
use strum::VariantArray;

use crate::schema::FieldType;
use crate::units::{format_bytes, format_duration};

/// Selects the fields to serialize.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldSet {
    /// All fields.
    All,
    /// Fields that differ from their defaults.
    Set,
    /// Non-default fields that running instances depend on.
    Instance,
}

impl FieldSet {
    pub(crate) fn has<T: PartialEq>(self, live: bool, value: &T, default: &T) -> bool {
        match self {
            Self::All => true,
            Self::Set => value != default,
            Self::Instance => !live && value != default,
        }
    }

    /// Adds the field `NAME` or `GROUP.NAME` to a document.
    pub(crate) fn put(self, doc: &mut Map<String, Value>, name: &str, mut value: Value) {
        if let (Self::Set | Self::Instance, Value::Array(items)) = (self, &mut value) {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                item.retain(|_, value| !matches!(value, Value::Null | Value::Bool(false)));
            }
        }
        match name.split_once('.') {
            None => drop(doc.insert(name.to_owned(), value)),
            Some((group, part)) => doc.entry(group).or_insert(Value::Null)[part] = value,
        }
    }
}

/// Implements `read`, `write` and `specs` for a struct. Members in parentheses are arguments of
/// `read`, and members in brackets are initialized to their default; neither kind is serialized.
/// `..member: Type` flattens a type that declares its own fields.
macro_rules! fields {
    ($type:ident $(($($given:ident: $given_type:ty),+))? $([$($other:ident),+])? {
        $($(#[doc = $help:literal])* $(#[flag $flag:tt])?
            $member:ident: $($live:ident)? $name:literal $how:ident($($argument:expr),*)
            $(= $default:expr)? $(=> $written:expr)?,)+
        $(..$inner:ident: $inner_type:ident,)*
    }) => {
        impl $type {
            /// Parses the fields. An invalid field falls back to its default, so that all errors
            /// are collected.
            pub(crate) fn read(
                $($($given: $given_type,)+)?
                object: &$crate::reader::Object<'_>,
                e: &mut $crate::reader::Errors,
            ) -> Self {
                $(
                    let value = object.get($name).$how(e $(, $argument)*);
                    let $member = fields!(@read value $(, $default)?);
                )+
                $(let $inner = $inner_type::read(object, e);)*
                Self {
                    $($($given,)+)?
                    $($($other: Default::default(),)+)?
                    $($member,)+
                    $($inner,)*
                }
            }

            pub(crate) fn write(
                &self,
                part: $crate::fields::FieldSet,
                doc: &mut serde_json::Map<String, serde_json::Value>,
            ) {
                let Self { $($($given,)+)? $($member,)+ $($inner,)* .. } = self.clone();
                // Suppress unused variable warnings: these members are not serialized, and are
                // bound only because defaults may depend on them.
                $($(let _ = &$given;)+)?
                $(
                    if part.has(fields!(@live $($live)?), &$member, &fields!(@default $($default)?)) {
                        let value = fields!(@write $member $(, $written)?);
                        part.put(doc, $name, value);
                    }
                )+
                $($inner.write(part, doc);)*
            }

            pub(crate) fn specs() -> Vec<$crate::schema::FieldSpec> {
                use $crate::schema::{FieldSpec, FieldType};
                let own = [$(FieldSpec {
                    path: $name,
                    help: concat!($($help),*).trim_start(),
                    value: fields!(@type $member $how($($argument),*)),
                    flag: fields!(@flag $($flag)?),
                }),+];
                own.into_iter()$(.chain($inner_type::specs()))*.collect()
            }
        }
    };
    (@type $member:ident whole($range:expr)) => { FieldType::Integer($range) };
    (@type $member:ident duration($range:expr)) => { FieldType::Duration($range) };
    (@type $member:ident bytes($range:expr)) => { FieldType::Size($range) };
    (@type $member:ident flag()) => { FieldType::Boolean };
    (@type $member:ident switch()) => { FieldType::Switch };
    (@type $member:ident command_line()) => { FieldType::CommandLine };
    (@type $member:ident pairs $arguments:tt) => { FieldType::Map };
    (@type $member:ident encryptable_pairs $arguments:tt) => { FieldType::Map };
    (@type $member:ident choice()) => { FieldType::of(|it: &Self| &it.$member) };
    (@type $member:ident with $arguments:tt) => { FieldType::of(|it: &Self| &it.$member) };
    (@type $member:ident $how:ident $arguments:tt) => { FieldType::Scalar };
    (@flag) => { None };
    (@flag ($heading:ident, $position:literal, $value_name:literal $(, $option:ident = $value:expr)*)) => {
        Some($crate::schema::Flag {
            heading: $crate::schema::Heading::$heading,
            position: $position,
            value_name: $value_name,
            $($option: $value.into(),)*
            ..Default::default()
        })
    };
    (@read $value:ident) => { $value };
    (@read $value:ident, $default:expr) => { $value.unwrap_or_else(|| $default) };
    (@default) => { None };
    (@default $default:expr) => { $default };
    (@live) => { false };
    (@live live) => { true };
    (@write $member:ident) => { $crate::fields::ToDocValue::written(&$member) };
    (@write $member:ident, $written:expr) => { $written };
}
pub(crate) use fields;

/// An enum whose values have names in documents.
pub(crate) trait NamedEnum: Copy + PartialEq + VariantArray + Into<&'static str> {
    /// The variant that has no name in documents, and is selected by omitting the field.
    const IMPLICIT: Option<Self> = None;

    fn name(self) -> Option<&'static str> {
        (Some(self) != Self::IMPLICIT).then(|| self.into())
    }

    fn choices() -> impl Iterator<Item = (&'static str, Self)> {
        Self::VARIANTS
            .iter()
            .filter_map(|it| Some((it.name()?, *it)))
    }
}

/// Converts a value to its document representation.
pub(crate) trait ToDocValue {
    fn written(&self) -> Value;

    /// Returns the schema type, for fields parsed with `choice` or `with`, whose parser does not
    /// imply a type.
    fn field_type() -> FieldType {
        FieldType::Scalar
    }
}

/// Serializes an enum variant as its name, or as `null` for the implicit variant.
impl<T: NamedEnum> ToDocValue for T {
    fn written(&self) -> Value {
        json!(self.name())
    }

    fn field_type() -> FieldType {
        FieldType::Enum(T::choices().map(|(name, _)| name).collect())
    }
}

/// Every `NonZeroU16` field is a port number.
impl ToDocValue for NonZeroU16 {
    fn written(&self) -> Value {
        json!(self)
    }

    fn field_type() -> FieldType {
        FieldType::Integer(1..=65_535)
    }
}

impl ToDocValue for Duration {
    fn written(&self) -> Value {
        format_duration(*self).into()
    }
}

/// Every `u64` field is a byte size.
impl ToDocValue for u64 {
    fn written(&self) -> Value {
        format_bytes(*self).into()
    }
}

impl<T: ToDocValue> ToDocValue for Option<T> {
    fn written(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::written)
    }

    fn field_type() -> FieldType {
        T::field_type()
    }
}

impl<T: ToDocValue> ToDocValue for Vec<T> {
    fn written(&self) -> Value {
        self.iter().map(T::written).collect()
    }

    fn field_type() -> FieldType {
        FieldType::List(Box::new(T::field_type()))
    }
}

macro_rules! as_json {
    ($($type:ty),+) => {
        $(impl ToDocValue for $type {
            fn written(&self) -> Value {
                json!(self)
            }
        })+
    };
}
as_json!(
    bool,
    u8,
    u32,
    i64,
    NonZeroU32,
    String,
    ComponentName,
    ProjectName,
    BTreeMap<String, String>
);

#[cfg(test)]
pub(crate) mod tests {
    use std::fmt::Debug;

    use proptest::prelude::*;
    use serde::Serialize;

    use super::*;

    /// Strategy for an optional field of a generated document.
    pub(crate) type OptionalFieldStrategy = BoxedStrategy<Option<(&'static str, Value)>>;

    pub(crate) fn given<T: Serialize + Debug + 'static>(
        name: &'static str,
        value: impl Strategy<Value = T> + 'static,
    ) -> OptionalFieldStrategy {
        let field = value.prop_map(move |value| (name, json!(value)));
        prop::option::weighted(0.1, field).boxed()
    }

    /// The names of all fields and groups of a document, and `GROUP.NAME` of the fields in a group.
    pub(crate) fn paths(doc: &Value) -> Vec<String> {
        let mut paths = Vec::new();
        for (name, value) in doc.as_object().expect("an object") {
            paths.push(name.clone());
            let parts = value.as_object().into_iter().flatten();
            paths.extend(parts.map(|(part, _)| format!("{name}.{part}")));
        }
        paths
    }
}
