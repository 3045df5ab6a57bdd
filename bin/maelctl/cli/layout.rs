//! The layout of `--help`. clap cannot group subcommands, so the top-level list is rendered here.

use std::fmt::Write as _;

use clap::{Command, CommandFactory as _};

use super::Cli;

/// The headings of `maelctl --help` and their commands, in display order.
#[rustfmt::skip]
pub(crate) const GROUPS: &[(&str, &[&str])] = &[
    ("Deploy projects", &["deploy", "apply", "diff", "rollback", "delete", "project"]),
    ("Run components", &["comp", "scale", "restart", "stop", "start", "run", "invoke"]),
    ("Monitor and debug", &["status", "doctor", "ps", "logs", "events", "ui", "explain", "exec", "cp", "port-forward", "alert"]),
    ("Route traffic and events", &["es", "cert", "cron", "queue"]),
    ("Manage settings and storage", &["cfg", "secret", "volume"]),
    ("Administer the cluster", &["node", "token", "backup", "offsite", "cluster"]),
    ("Other commands", &["context", "completions", "version", "help"]),
];

/// Commands keep their detailed description in `after_help` and their examples in `before_help`.
const TEMPLATE: &str = "{about}{after-help}\n\n{usage-heading} {usage}\n\n{before-help}{all-args}";

/// Returns the command-line definition with the help layout applied.
pub(crate) fn command() -> Command {
    let command = with_template(Cli::command());
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut sections = String::new();
    for (heading, names) in GROUPS {
        let _ = writeln!(sections, "{header}{heading}:{header:#}");
        for name in *names {
            if let Some(about) = command.find_subcommand(name).and_then(Command::get_about) {
                let _ = writeln!(sections, "  {literal}{name:14}{literal:#}{about}");
            }
        }
        sections.push('\n');
    }
    let _ = write!(sections, "{header}Global options:{header:#}\n{{options}}");
    command.help_template(TEMPLATE.replace("{all-args}", &sections))
}

fn with_template(command: Command) -> Command {
    command
        .help_template(TEMPLATE)
        .mut_subcommands(with_template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let command = command();
        let visible = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut visible = Vec::from_iter(visible.map(Command::get_name));
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| *names).copied());
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_starts_with_the_description_and_lists_common_flags_first() {
        let help = command().try_get_matches_from(["maelctl", "comp", "put", "--help"]);
        let help = help.expect_err("help").to_string();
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
