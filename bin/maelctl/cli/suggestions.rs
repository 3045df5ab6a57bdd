//! Names the right command for a word that is not a typo, which clap cannot guess.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Words that users of other tools type, and the command to use instead. A single word applies
/// wherever the command exists, so `list` means `ls` in every group. The first match wins.
#[rustfmt::skip]
const SYNONYMS: &[(&[&str], &str)] = &[
    (&["apply", "up", "launch"], "deploy"),
    (&["diff"], "deploy --dry-run"),
    (&["undo", "rollout undo", "project undo", "project rollback"], "rollback"),
    (&["history", "releases", "rollout", "comp rollout"], "project show"),
    (&["delete", "destroy", "down", "remove", "rm"], "project rm"),
    (&["get", "list", "ls"], "comp ls"),
    (&["describe", "inspect", "show"], "comp show"),
    (&["cron history", "cron next"], "es show"),
    (&["component", "components"], "comp"),
    (&["cron", "source", "sources"], "es"),
    (&["config", "env", "setting", "settings"], "cfg"),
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

/// Replaces clap's suggestions for an unknown command if it is a synonym.
pub(super) fn add(mut error: clap::Error, root: &Command, words: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let words: Vec<_> = words.iter().filter_map(|word| word.to_str()).collect();
    if let Some(command) = replacement(root, &words, unknown) {
        let tip = format!("use `maelctl {command}`");
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}

fn replacement(root: &Command, words: &[&str], unknown: &str) -> Option<String> {
    let (before, rest) = words.split_at(words.iter().position(|word| *word == unknown)?);
    let group = before.iter().find_map(|word| root.find_subcommand(word));
    let prefix = group.map_or_else(String::new, |group| format!("{} ", group.get_name()));
    let is_file = unknown == "-" || unknown.contains(['.', '/']);
    // The word with the one before it, and with the one after it.
    let pairs = [
        format!("{prefix}{}", if is_file { "FILE" } else { unknown }),
        rest[..rest.len().min(2)].join(" "),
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
    use crate::cli::parse;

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
    fn a_command_that_the_group_lacks_is_not_suggested() {
        assert!(!error("token describe ci").contains("tip: use"));
    }
}
