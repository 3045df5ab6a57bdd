//! Parses the whole command line.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{FromArgMatches as _, Parser};

use crate::cli::GlobalOptions;
use crate::commands::Command;

pub(crate) mod layout;
mod suggestions;

const EXAMPLES: &str = "\
Examples:
  maelctl deploy
  maelctl logs -f web
  maelctl rollback
  maelctl comp put hello --image nginx:1 --port 80
  maelctl es put hello --component hello --http-host hello.example
";

/// Deploy and manage applications on a Maelstrom cluster
#[derive(Debug, Parser)]
#[command(
    name = "maelctl",
    version,
    before_help = EXAMPLES,
    disable_help_subcommand = true,
    max_term_width = 110
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Parses a command line. Help is returned as an error, as in clap.
pub(crate) fn parse(
    words: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut command = layout::command();
    let matches = command.try_get_matches_from_mut(&words);
    matches
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .map_err(|error| without_global_options(suggestions::add(error, &command, &words)))
}

/// Removes the global options from an error's usage line. clap lists any that were set by flag or
/// environment variable, which makes them look required.
fn without_global_options(mut error: clap::Error) -> clap::Error {
    if let Some(usage) = error.get(ContextKind::Usage) {
        let mut usage = usage.to_string();
        for option in [
            " --node <URL>",
            " --context <NAME>",
            " --project-name <NAME>",
            " --token <TOKEN>",
            " --output <FORMAT>",
            " --no-headers",
            " --no-color",
        ] {
            usage = usage.replace(option, "");
        }
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage.into()));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn cli_is_valid_and_every_command_has_examples() {
        let mut command = Cli::command();
        command.clone().debug_assert();
        command.build();
        let mut open = vec![&command];
        while let Some(command) = open.pop() {
            let examples = command
                .get_before_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                examples.starts_with("Examples:\n"),
                "{} has no examples",
                command.get_name()
            );
            // clap wraps the text to the terminal width.
            let text = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                !text.contains('\n'),
                "the text below the options of {} is broken by hand",
                command.get_name()
            );
            open.extend(command.get_subcommands());
        }
    }

    #[test]
    fn a_nested_command_has_a_man_page_with_options_and_examples() {
        let dir = tempfile::tempdir().expect("a directory");
        crate::man::generate(Cli::command(), dir.path()).expect("man pages");
        let page = std::fs::read_to_string(dir.path().join("maelctl-comp-put.1")).expect("a page");
        for part in [
            "RESOURCE LIMITS",
            "CPU limit in cores",
            ".SH EXAMPLES\n.nf\n",
            "maelctl comp put hello",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn the_usage_line_of_an_error_has_no_global_options() {
        let words = [
            "maelctl",
            "--node",
            "http://localhost",
            "-o",
            "json",
            "invoke",
        ];
        let text = parse(words).expect_err("a name is missing").to_string();
        assert!(text.contains("Usage: maelctl invoke <NAME>\n"), "{text}");
    }
}
