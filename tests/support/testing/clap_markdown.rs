//! Renders clap definitions as Markdown, for the references of both binaries.

use clap::{Arg, Command};

use super::reference::table;

/// Renders a built command and its visible subcommands.
pub fn command(definition: &Command, level: usize) -> String {
    let name = definition.get_bin_name().expect("a built command");
    let about = definition
        .get_long_about()
        .or_else(|| definition.get_about());
    let about = about.expect("a description").to_string();
    let usage = definition.clone().render_usage();
    let mut text = format!("{} {name}\n\n", "#".repeat(level));
    for paragraph in about.split("\n\n") {
        text += &format!("{}.\n\n", paragraph.trim_end_matches('.'));
    }
    text += &format!("```text\n{usage}\n```\n\n");
    let aliases = code_list(definition.get_all_aliases());
    if !aliases.is_empty() {
        text += &format!("Aliases: {aliases}\n\n");
    }
    let sections = [definition.get_after_help(), definition.get_before_help()];
    for section in sections.into_iter().flatten().map(ToString::to_string) {
        text += &match section.trim_end().strip_prefix("Examples:") {
            Some(examples) => format!("```sh{}\n```\n\n", examples.replace("\n  ", "\n")),
            None => format!("{section}\n\n"),
        };
    }
    text += &options(
        definition
            .get_arguments()
            .filter(|arg| !arg.is_global_set()),
    );
    for subcommand in definition.get_subcommands().filter(|it| !it.is_hide_set()) {
        text += &command(subcommand, level + 1);
    }
    text
}

/// Renders one table per help heading.
pub fn options<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let mut args: Vec<_> = args
        .filter(|arg| !arg.is_hide_set() && arg.get_id() != "help")
        .collect();
    args.sort_by_key(|arg| arg.get_help_heading().is_some());
    let row = |arg: &&Arg| {
        let short = arg.get_short().map(|short| format!("-{short}"));
        let names = short
            .into_iter()
            .chain([arg.to_string()])
            .chain(variable(arg));
        let (description, default) = describe(arg);
        [code_list(names), description, default]
    };
    args.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading())
        .map(|group| {
            let heading = group[0].get_help_heading().unwrap_or("Options");
            table([heading, "Description", "Default"], group.iter().map(row))
        })
        .collect()
}

/// The environment variable of an argument, as `$NAME`.
pub fn variable(arg: &Arg) -> Option<String> {
    // `--docker-host` switches to `DOCKER_HOST` if that is set, which must not affect the output.
    let name = arg.get_env()?.to_str()?.trim_start_matches("MAEL_");
    Some(format!("$MAEL_{name}"))
}

/// Returns the description and the default of an argument.
pub fn describe(arg: &Arg) -> (String, String) {
    let (mut description, mut default) =
        split_default(&arg.get_help().expect("help text").to_string());
    if arg.get_action().takes_values() {
        let values = code_list(arg.get_possible_values().iter().map(|it| it.get_name()));
        if !values.is_empty() {
            description += &format!(" (one of {values})");
        }
        if default.is_empty() && !arg.is_hide_default_value_set() {
            default = code_list(arg.get_default_values().iter().map(|it| it.display()));
        }
    }
    (description, default)
}

/// Splits help text of the form `DESCRIPTION [default: DEFAULT]`.
pub fn split_default(help: &str) -> (String, String) {
    let (description, default) = help.split_once(" [default: ").unwrap_or((help, ""));
    (
        description.to_owned(),
        default.trim_end_matches(']').to_owned(),
    )
}

pub fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    items
        .into_iter()
        .map(|item| format!("`{item}`"))
        .collect::<Vec<_>>()
        .join(", ")
}
