//! Checks that every `maelctl` command in the documentation's `sh` blocks is valid.

#[path = "../../tests/support/markdown.rs"]
mod markdown;

use clap::CommandFactory as _;
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TextMergeStream};

use crate::cli::Cli;

/// Splits the first simple command of a script into words, without expanding anything.
fn words(script: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = script.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None | Some('"'), '\\') => word.get_or_insert_default().extend(chars.next()),
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == c => quote = None,
            (None, ' ') => words.extend(word.take()),
            // A word that touches a redirection is a file descriptor.
            (None, '<' | '>') => return words,
            (None, '\n' | '|' | '&' | ';' | ')' | '#') => break,
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

fn maelctl_commands(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", "");
    let is_command = |at: &usize| {
        let line = script[..*at].rsplit('\n').next().unwrap_or_default();
        let is_word_start = line.is_empty() || line.ends_with([' ', '(']);
        // A command under `xargs` is incomplete.
        is_word_start && !line.contains('#') && !line.contains("xargs") && !line.ends_with("--bin ")
    };
    let starts = script.match_indices("maelctl ").map(|(at, _)| at);
    starts
        .filter(is_command)
        .map(|at| words(&script[at..]))
        .collect()
}

#[test]
fn commands_are_found_in_pipelines_and_substitutions() {
    let script =
        "x | sudo maelctl \\\n 'a; b' 2>log # maelctl c\nT=\"$(maelctl d)\"\ncp bin/maelctl e";
    assert_eq!(
        maelctl_commands(script),
        [["maelctl", "a; b"], ["maelctl", "d"]]
    );
}

#[test]
fn documented_commands_parse() {
    let (mut cli, mut count, mut errors) = (Cli::command(), 0, Vec::new());
    for (path, text) in markdown::files() {
        let mut events = TextMergeStream::new(Parser::new(&text));
        while let Some(event) = events.next() {
            if let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = event
                && &*language == "sh"
                && let Some(Event::Text(script)) = events.next()
            {
                for words in maelctl_commands(&script) {
                    count += 1;
                    // clap also reports `--help` as an error, but prints it to stdout.
                    if let Err(error) = cli.try_get_matches_from_mut(&words)
                        && error.use_stderr()
                    {
                        errors.push(format!("{}: {words:?}\n{error}", path.display()));
                    }
                }
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 100, "only {count} commands were found");
}
