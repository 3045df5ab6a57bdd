//! Names the right command for a word that is not a typo, which clap cannot guess.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use maelstrom_model::suggest::nearest;

/// Words that users of other tools type, and the command to use instead. A single word applies
/// wherever the command exists, so `list` means `ls` in every group. The first match wins.
#[rustfmt::skip]
const SYNONYMS: &[(&[&str], &str)] = &[
    (&["apply", "up", "launch"], "deploy"),
    (&["diff"], "deploy --dry-run"),
    (&["undo", "rollout undo", "project undo", "project rollback"], "rollback"),
    (&["history", "releases", "rollout", "comp rollout"], "project show"),
    (&["build"], "deploy --dry-run --build"),
    (&["pull"], "deploy --pull"),
    (&["config"], "deploy --print"),
    (&["top"], "exec SERVICE -- ps"),
    (&["rm", "down NAME"], "comp rm"),
    (&["delete", "destroy", "down", "remove"], "project rm"),
    (&["ls"], "project ls"),
    (&["get", "list"], "comp ls"),
    (&["describe", "inspect", "show"], "comp show"),
    (&["cron history", "cron next"], "es show"),
    (&["component", "components"], "comp"),
    (&["cron", "source", "sources"], "es"),
    (&["env", "setting", "settings"], "cfg"),
    (&["secret show"], "cfg show"),
    (&["offsite"], "backup"),
    (&["backup FILE"], "backup run --file FILE"),
    (&["cluster rotation"], "status"),
    (&["dashboard"], "ui"),
    (&["list"], "ls"),
    (&["describe", "get", "history", "inspect", "snapshots"], "show"),
    (&["delete", "remove", "revoke"], "rm"),
    (&["add", "create", "set"], "put"),
    (&["create"], "add"),
    (&["disable"], "pause"),
    (&["hold"], "pause --hold"),
    (&["enable"], "resume"),
    (&["label", "rename"], "set"),
];

/// Commands of Docker Compose that have no counterpart, but resemble a command.
const COMPOSE_ONLY: [&str; 4] = ["push", "stats", "port", "pause"];

/// Replaces clap's suggestions with the command for a synonym, or else keeps only those for a typo.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "no other error has a suggestion of a name"
)]
pub(super) fn add(mut error: clap::Error, root: &Command, words: &[OsString]) -> clap::Error {
    let text = |kind| error.get(kind).map(ToString::to_string);
    let (unknown, suggested) = match error.kind() {
        ErrorKind::InvalidSubcommand => (
            ContextKind::InvalidSubcommand,
            ContextKind::SuggestedSubcommand,
        ),
        ErrorKind::UnknownArgument => (ContextKind::InvalidArg, ContextKind::SuggestedArg),
        _ => return error,
    };
    let unknown = text(unknown).unwrap_or_default();
    let similar = text(suggested).unwrap_or_default();
    let words: Vec<_> = words.iter().filter_map(|word| word.to_str()).collect();
    let command = replacement(root, &words, &unknown);

    // The tip to pass an unknown flag after `--` is wrong for the flags of other tools.
    error.remove(ContextKind::Suggested);
    error.remove(suggested);
    if let Some(command) = command {
        let tip = format!("use `maelctl {command}`");
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    } else if let Some(name) = nearest(&unknown, similar.split(", "))
        && !COMPOSE_ONLY.contains(&unknown.as_str())
    {
        error.insert(suggested, ContextValue::String(name.to_owned()));
    }
    error
}

fn replacement(root: &Command, words: &[&str], unknown: &str) -> Option<String> {
    let (before, rest) = words.split_at(words.iter().position(|word| *word == unknown)?);
    let group = before.iter().find_map(|word| root.find_subcommand(word));
    let prefix = group.map_or_else(String::new, |group| format!("{} ", group.get_name()));
    let is_file = unknown == "-" || unknown.contains(['.', '/']);
    let has_name = rest.get(1).is_some_and(|word| !word.starts_with('-'));

    // The word with the one before it, and with the one after it.
    let pairs = [
        format!("{prefix}{}", if is_file { "FILE" } else { unknown }),
        rest[..rest.len().min(2)].join(" "),
        format!("{unknown}{}", if has_name { " NAME" } else { "" }),
    ];

    SYNONYMS.iter().find_map(|&(synonyms, command)| {
        let is_pair = |pair: &String| pair.contains(' ') && synonyms.contains(&pair.as_str());
        if pairs.iter().any(is_pair) {
            return Some(command.to_owned());
        }
        let name = command.split(' ').next()?;
        let exists = group.unwrap_or(root).find_subcommand(name).is_some();
        (exists && synonyms.contains(&unknown)).then(|| format!("{prefix}{command}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::parser::parse;

    fn error(line: &str) -> String {
        let words = ["maelctl"].into_iter().chain(line.split(' '));
        parse(words).expect_err(line).to_string()
    }

    #[test]
    fn a_synonym_gets_an_error_that_names_the_command() {
        for (line, command) in [
            ("apply -f compose.yaml", "deploy"),
            ("--context prod diff", "deploy --dry-run"),
            ("delete", "project rm"),
            ("list", "comp ls"),
            ("down -v", "project rm"),
            ("down web", "comp rm"),
            ("rm web", "comp rm"),
            ("config", "deploy --print"),
            ("node list", "node ls"),
            ("comp -o json delete web", "comp rm"),
            ("project undo shop", "rollback"),
            ("project history shop", "project show"),
            ("comp rollout undo web", "rollback"),
            ("cron history nightly", "es show"),
            ("es hold web", "es pause --hold"),
            ("secret set A=1", "secret put"),
            ("backup state.backup", "backup run --file FILE"),
        ] {
            let text = error(line);
            assert!(text.contains(&format!(" {command}`")), "{line}: {text}");
            assert!(!text.contains("similar"), "{line}: {text}");
        }
    }

    #[test]
    fn a_typo_gets_the_similar_command() {
        assert!(error("volumes ls").contains("'volume'"));
        assert!(error("node drian n1").contains("'drain'"));
    }

    #[test]
    fn a_form_of_compose_that_has_no_counterpart_gets_no_tip() {
        for line in [
            "push",
            "kill web",
            "pause",
            "stats",
            "port web 80",
            "wait",
            "attach web",
            "export",
            "deploy --no-recreate",
            "deploy --no-cache",
            "deploy --build-arg A=1",
            "deploy -V",
            "project rm -v",
            "stop -t 1 web",
            "exec -e A=1 web",
            "run -d web",
            "run -v a:/b web",
        ] {
            assert!(!error(line).contains("tip"), "{line}: {}", error(line));
        }
    }

    #[test]
    fn a_command_that_the_group_lacks_is_not_suggested() {
        assert!(!error("token describe ci").contains("tip: use"));
    }
}
