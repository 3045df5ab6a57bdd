//! Checks every `maelctl` command in the documentation, the messages and the dashboard against the
//! parser. Commands in `sh` blocks must be complete. Elsewhere, they may omit arguments or contain
//! placeholders.

use std::fs;
use std::path::PathBuf;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command, CommandFactory as _, value_parser};
use maelstrom_testing::markdown;
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TextMergeStream};

use crate::parser::Cli;

/// Splits the first simple command of a script into words, without expanding anything.
fn words(script: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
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
    let mut cli = Cli::command();
    let mut count = 0;
    let mut errors = Vec::new();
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

/// Replaces each `{placeholder}` with `X`, and unwraps `[optional]` parts.
fn without_placeholders(text: &str) -> String {
    let mut plain = String::new();
    let mut depth = 0;
    // A flag is not an argument, so its placeholder must not count as one.
    for c in text.replace("{flag}", "").chars() {
        match (c, depth) {
            ('{', _) => depth += 1,
            ('}', 1) => {
                depth = 0;
                plain.push('X');
            }
            ('}', 2..) => depth -= 1,
            ('[' | ']' | '…', _) | (_, 1..) => {}
            _ => plain.push(c),
        }
    }
    plain
}

/// Returns the characters that can end a command, given the start of its line. Returns `None` if
/// `maelctl` is a word in a sentence.
fn terminators(line: &str) -> Option<&'static [char]> {
    let is_in_backticks = line.rsplit_once('`').is_some_and(|(before, code)| {
        let is_opening = before.is_empty() || before.ends_with([' ', '(']);
        code.is_empty() || (is_opening && code.ends_with([' ', '}']))
    });
    let prompts = ["$ ", "run: ", "<code>"];
    if is_in_backticks {
        Some(&['`'])
    } else if line.ends_with('"') {
        Some(&['"', '\n'])
    } else if line.ends_with('\'') {
        Some(&['\'', '\n'])
    } else if line == "  " || prompts.iter().any(|prompt| line.ends_with(prompt)) {
        Some(&['\n'])
    } else {
        None
    }
}

/// Finds the commands that are quoted, follow a prompt, or are indented like the examples of the help.
fn mentions(text: &str) -> Vec<Vec<String>> {
    let text = text
        .replace("\\\n", "")
        .replace("\\n", "\n")
        .replace("\\\"", "'")
        .replace("\\|", "|");
    let mention = |(at, name): (usize, &str)| {
        let (before, rest) = text.split_at(at);
        if !rest[name.len()..].starts_with(char::is_whitespace) {
            return None;
        }
        let end = terminators(before.rsplit('\n').next()?)?;
        let command = without_placeholders(rest.split(end).next()?);
        // A command can continue on the next line of a comment.
        let parts = command
            .split_whitespace()
            .filter(|part| !part.starts_with("//") && !["*", "..."].contains(part));
        Some(words(&parts.collect::<Vec<_>>().join(" ")))
    };
    text.match_indices("maelctl").filter_map(mention).collect()
}

/// Finds the commands that the dashboard builds with its `shell` function, up to their first variable.
fn dashboard_commands(script: &str) -> Vec<Vec<String>> {
    let calls = script.split("shell('maelctl', ").skip(1);
    let command = |call: &str| {
        let arguments = call.split([',', ')']).map(str::trim);
        let literals = arguments.map_while(|text| text.strip_prefix('\'')?.strip_suffix('\''));
        ["maelctl"]
            .into_iter()
            .chain(literals)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    calls.map(command).collect()
}

/// Finds the commands in the YAML blocks of a page, such as the steps of a CI workflow.
fn workflow_commands(page: &str) -> Vec<Vec<String>> {
    let blocks = page
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks
        .flat_map(|block| maelctl_commands(&without_placeholders(block)))
        .collect()
}

/// Returns the content of the Rust and dashboard files, except this one.
fn source_files() -> Vec<(PathBuf, String)> {
    let root = maelstrom_testing::root();
    let mut pending = vec![root.join("src"), root.join("bin")];
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        let extension = path.extension().and_then(|extension| extension.to_str());
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("a directory");
            pending.extend(entries.map(|entry| entry.expect("an entry").path()));
        } else if matches!(extension, Some("rs" | "js" | "html"))
            && !path.ends_with("doc_examples.rs")
        {
            let text = fs::read_to_string(&path).expect("UTF-8");
            files.push((path, text));
        }
    }
    files
}

/// Lets every argument accept a placeholder, so that parsing continues with the next word.
fn with_any_values(command: Command) -> Command {
    let relax = |arg: Arg| {
        if arg.get_action().takes_values() {
            arg.value_parser(value_parser!(String))
        } else {
            arg
        }
    };
    command.mut_args(relax).mut_subcommands(with_any_values)
}

/// Returns the error for an unknown command or flag, or for an extra argument.
fn check_mention(cli: &mut Command, words: &[String]) -> Option<clap::Error> {
    let error = cli.try_get_matches_from_mut(words).err()?;
    // Any other word is a placeholder, such as `COMMAND`.
    let is_name = |word: String| word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    let word = error.get(ContextKind::InvalidSubcommand);
    let is_wrong = if error.kind() == ErrorKind::InvalidSubcommand {
        word.map(ToString::to_string).is_some_and(is_name)
    } else {
        error.kind() == ErrorKind::UnknownArgument
    };
    is_wrong.then_some(error)
}

#[test]
fn mentions_are_found_in_messages_comments_and_scripts() {
    for (text, command) in [
        ("run `maelctl a {name}` now", "maelctl a X"),
        ("run `sudo maelctl \\\n    a [--b N]`", "maelctl a --b N"),
        ("/// see `maelctl\n/// a`", "maelctl a"),
        (r#"["maelctl a {}", "why"]"#, "maelctl a X"),
        ("$ maelctl a ${{ b.c }}  # why", "maelctl a $X"),
    ] {
        assert_eq!(mentions(text), [words(command)], "{text}");
    }
    assert!(mentions("After `a` ends, maelctl exits.").is_empty());
    assert_eq!(
        dashboard_commands("shell('maelctl', 'a', '--b', name, 'c')"),
        [["maelctl", "a", "--b"]]
    );
}

#[test]
fn a_mention_may_be_incomplete_but_not_wrong() {
    let mut cli = with_any_values(Cli::command());
    for (line, is_wrong) in [
        ("maelctl comp", false),
        ("maelctl --node URL", false),
        ("maelctl COMMAND --help", false),
        ("maelctl comp set X --min N --env", false),
        ("maelctl apply", true),
        ("maelctl comp set X --min N --replicas N", true),
        ("maelctl explain comp X", true),
    ] {
        let error = check_mention(&mut cli, &words(line));
        assert_eq!(error.is_some(), is_wrong, "{line}: {error:?}");
    }
}

#[test]
fn mentioned_commands_exist() {
    let mut cli = with_any_values(Cli::command());
    let mut count = 0;
    let mut errors = Vec::new();
    let mut files = source_files();
    files.extend(markdown::files());
    // The changelog names commands that no longer exist.
    files.retain(|(path, _)| !path.ends_with("CHANGELOG.md"));
    for (path, text) in files {
        let mut commands = mentions(&text);
        commands.extend(dashboard_commands(&text));
        commands.extend(workflow_commands(&text));
        for words in commands {
            count += 1;
            if let Some(error) = check_mention(&mut cli, &words) {
                errors.push(format!("{}: {words:?}\n{error}", path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 500, "only {count} commands were found");
}
