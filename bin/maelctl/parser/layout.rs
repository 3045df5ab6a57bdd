//! The layout of the help: `-h` fits one screen, and `--help` shows everything. clap cannot group
//! subcommands, so the top-level list is rendered here.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory as _};

use super::Cli;

/// The headings of `maelctl --help` and their commands, in display order.
#[rustfmt::skip]
pub(crate) const GROUPS: &[(&str, &[&str])] = &[
    ("Deploy", &["deploy", "rollback", "project"]),
    ("Define", &["comp", "es", "cfg", "secret"]),
    ("Inspect", &["status", "ps", "logs", "events", "explain", "doctor", "ui"]),
    ("Operate", &["start", "stop", "restart", "scale", "run", "invoke", "exec", "cp", "port-forward", "queue", "volume"]),
    ("Administer", &["cluster", "node", "backup", "token", "cert", "alert", "context", "completions", "version", "help"]),
];

/// The flags that `-h` shows for commands with too many for one screen.
#[rustfmt::skip]
const COMMON_FLAGS: &[(&str, &[&str])] = &[
    ("maelctl", &["output", "project-name"]),
    ("maelctl deploy", &["file", "env-file", "host", "preview", "prune", "handler", "dry-run", "detach", "yes"]),
    ("maelctl comp put", COMPONENT_FLAGS),
    ("maelctl comp set", COMPONENT_FLAGS),
    ("maelctl es put", &["component", "http-host", "http-path", "tcp", "cron", "sqs", "path", "file"]),
    ("maelctl volume restore", &["project", "from", "at", "as", "on", "dry-run", "yes"]),
];

#[rustfmt::skip]
const COMPONENT_FLAGS: &[&str] =
    &["image", "command", "kind", "port", "env", "volume", "min", "max", "memory", "file", "wait"];

/// Number of examples that `-h` shows.
const SHORT_EXAMPLES: usize = 3;

/// Length above which a `[default: ...]` is an explanation, which `-h` omits.
const SHORT_DEFAULT_MAX: usize = 40;

/// Commands keep their detailed description in `after_help` and their examples in `before_help`.
const TEMPLATE: &str = "{about}{after-help}\n\n{usage-heading} {usage}\n\n{before-help}{all-args}";

/// Returns the command-line definition with the help layout applied.
pub(super) fn command() -> Command {
    let command = with_short_help(Cli::command(), "maelctl");
    let styles = command.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();

    let mut page = "{about}\n\n{usage-heading} ".to_owned();
    page += "maelctl [--context NAME | --node URL] [-o FORMAT] COMMAND\n\n";
    for (heading, names) in GROUPS {
        let _ = writeln!(page, "{header}{heading}:{header:#}");
        for name in *names {
            if let Some(about) = command.find_subcommand(name).and_then(Command::get_about) {
                let _ = writeln!(page, "  {literal}{name:14}{literal:#}{about}");
            }
        }
        page.push('\n');
    }
    page += "Run `maelctl COMMAND -h` for a summary, or `--help` for all options.";

    command.help_template(page)
}

/// Limits `-h` of the command at `path`, and of those below it, to a few examples and a summary of
/// the common flags.
fn with_short_help(mut command: Command, path: &str) -> Command {
    if let Some(details) = command.get_after_help().cloned() {
        command = command.after_help(None::<&str>).after_long_help(details);
    }
    if let Some(examples) = command.get_before_help().map(ToString::to_string) {
        let first: String = examples
            .split_inclusive('\n')
            .take(1 + SHORT_EXAMPLES)
            .collect();
        command = command.before_help(first).before_long_help(examples);
    }

    let common = COMMON_FLAGS.iter().find(|(name, _)| *name == path);
    let shorten = |arg: Arg| {
        let is_rare = match (common, arg.get_long()) {
            (Some((_, flags)), Some(flag)) => !flags.contains(&flag),
            (None, _) | (_, None) => false,
        };
        let help = arg
            .get_long_help()
            .or_else(|| arg.get_help())
            .map(ToString::to_string)
            .unwrap_or_default();
        arg.help(summary(&help))
            .long_help(help)
            .hide_short_help(is_rare)
    };

    command
        .help_template(TEMPLATE)
        .mut_args(shorten)
        .mut_subcommands(|child| {
            let path = format!("{path} {}", child.get_name());
            with_short_help(child, &path)
        })
}

/// Returns the first sentence of a flag's help, and its default if that is short.
fn summary(help: &str) -> String {
    let (text, default) = help.split_at(help.find(" [default: ").unwrap_or(help.len()));
    let sentence = text.split_once(". ").map_or(text, |(first, _)| first);
    if default.len() <= SHORT_DEFAULT_MAX {
        format!("{sentence}{default}")
    } else {
        sentence.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns all visible commands, including groups, by their command line.
    fn commands() -> BTreeMap<String, Command> {
        let mut all = BTreeMap::new();
        let mut pending = vec![("maelctl".to_owned(), command())];
        while let Some((path, command)) = pending.pop() {
            for child in command.get_subcommands().filter(|it| !it.is_hide_set()) {
                pending.push((format!("{path} {}", child.get_name()), child.clone()));
            }
            all.insert(path, command);
        }
        all
    }

    fn help(path: &str, flag: &str) -> String {
        let words = path.split(' ').chain([flag]);
        let help = command().term_width(100).try_get_matches_from(words);
        help.expect_err("help").to_string()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let command = command();
        let mut visible: Vec<_> = command
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn there_are_at_most_85_commands_and_no_aliases() {
        let mut commands = commands();
        for (path, command) in &commands {
            assert_eq!(command.get_all_aliases().next(), None, "{path}");
        }
        commands.retain(|_, command| !command.has_subcommands());
        assert!(commands.len() <= 85, "{:#?}", commands.keys());
    }

    #[test]
    fn the_list_of_commands_fits_50_lines_of_80_columns() {
        let help = help("maelctl", "--help");
        assert!(help.lines().count() <= 50, "{help}");
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    }

    #[test]
    fn short_help_fits_one_screen_and_long_help_has_every_flag() {
        for (path, command) in commands().iter().filter(|(path, _)| *path != "maelctl") {
            let short = help(path, "-h");
            let long = help(path, "--help");
            assert!(short.lines().count() <= 40, "{short}");
            let visible = command.get_arguments().filter(|arg| !arg.is_hide_set());
            for flag in visible.filter_map(Arg::get_long).chain(["context"]) {
                assert!(long.contains(&format!("--{flag}")), "--{flag}: {long}");
            }
        }
    }

    #[test]
    fn short_help_shows_the_common_flags() {
        for (path, flags) in COMMON_FLAGS.iter().filter(|(path, _)| *path != "maelctl") {
            let help = help(path, "-h");
            for flag in flags.iter().chain(&["output"]) {
                assert!(help.contains(&format!("--{flag} ")), "--{flag}: {help}");
            }
        }
    }

    #[test]
    fn help_starts_with_the_description_and_lists_common_flags_first() {
        let help = help("maelctl comp put", "--help");
        let parts = [
            "Create or replace",
            "Examples:",
            "--image <",
            "--file <",
            "Health checks:",
        ];
        assert!(
            parts.map(|part| help.find(part).expect(part)).is_sorted(),
            "{help}"
        );
    }
}
