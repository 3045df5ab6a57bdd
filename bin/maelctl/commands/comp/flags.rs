//! The flags of `maelctl comp put|set` that set component fields, built from the model's field metadata.

use std::collections::BTreeMap;

use clap::builder::{StringValueParser, TypedValueParser as _, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use maelstrom_model::Component;
use maelstrom_model::schema::{FieldSpec, FieldType, Flag};
use serde_json::{Value, json};

use crate::{cli, names};

const PASSWORD_STDIN: &str = "password-stdin";

#[derive(Debug, Default)]
pub(super) struct FieldFlags {
    /// Flag values from the command line, keyed by component field path.
    pub(super) values: BTreeMap<&'static str, Value>,
    pub(super) password_stdin: bool,
}

impl clap::Args for FieldFlags {
    fn augment_args(command: Command) -> Command {
        let mut flags: Vec<_> = flags().collect();
        flags.sort_by_key(|(flag, _)| (flag.heading, flag.position));
        flags.into_iter().fold(command, |command, (flag, field)| {
            let heading = flag.heading.title();
            let arg = arg(flag, &field).help_heading(heading);
            match field.path {
                "uses" => command.arg(arg.add(names::components())),
                "credentials.username" => command.arg(arg.requires(PASSWORD_STDIN)).arg(
                    Arg::new(PASSWORD_STDIN)
                        .long(PASSWORD_STDIN)
                        .action(ArgAction::SetTrue)
                        .help_heading(heading)
                        .help("Read the registry password from stdin"),
                ),
                _ => command.arg(arg),
            }
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for FieldFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches).map(|()| flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.password_stdin |= matches.get_flag(PASSWORD_STDIN);
        self.values.extend(flags().filter_map(|(_, field)| {
            let mut values = matches.get_many::<Value>(field.path)?.cloned();
            let value = if is_repeatable(&field) {
                values.collect()
            } else {
                values.next()?
            };
            Some((field.path, value))
        }));
        Ok(())
    }
}

fn flags() -> impl Iterator<Item = (Flag, FieldSpec)> {
    let fields = Component::fields().into_iter();
    fields.filter_map(|mut field| Some((field.flag.take()?, field)))
}

fn is_repeatable(field: &FieldSpec) -> bool {
    matches!(field.value, FieldType::List(_) | FieldType::Map)
}

fn arg(flag: Flag, field: &FieldSpec) -> Arg {
    let arg = Arg::new(field.path)
        .long(flag.long.unwrap_or(field.path).replace(['.', '_'], "-"))
        .short(flag.short)
        .help(field.help)
        .value_name(flag.value_name)
        .allow_negative_numbers(matches!(field.value, FieldType::Scalar))
        .value_delimiter(flag.delimiter)
        .value_parser(parser(&field.value));
    match flag.implicit_value {
        Some(value) => arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value(value),
        None if is_repeatable(field) => arg.action(ArgAction::Append),
        None => arg,
    }
}

/// Converts an argument to JSON. Validation is left to the node, which reports all errors at once.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the node parses every other type from a string"
)]
fn parser(value: &FieldType) -> ValueParser {
    match value {
        FieldType::Integer(range) if *range.end() == u32::from(u16::MAX) => {
            value_parser!(u16).map(Value::from).into()
        }
        FieldType::Integer(_) => value_parser!(u32).map(Value::from).into(),
        FieldType::Map => cli::pair.map(|pair| json!(pair)).into(),
        FieldType::List(item) => parser(item),
        FieldType::Object(_) | FieldType::StringOrObject(_) => StringValueParser::new()
            .map(|text| {
                serde_json::from_str(&text)
                    .map_or_else(|_| Value::from(text.as_str()), Value::Object)
            })
            .into(),
        _ => StringValueParser::new().map(Value::from).into(),
    }
}
