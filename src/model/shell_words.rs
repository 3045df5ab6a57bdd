//! Shell-style word splitting, without expansion or execution.

use crate::validation::ValueError;

const COMMAND_SYNTAX: &str = "plain or quoted arguments, such as `server --name 'my api'`, or a list; for shell syntax, use `sh -c '...'`";

/// Splits at white space outside of quotes. `'...'` is taken literally. In `"..."` a backslash
/// escapes `"`, `\`, `$` and `` ` ``; elsewhere it escapes the next character.
///
/// # Errors
/// The text has an open quote or ends with a backslash. Or it has characters outside of quotes that
/// a shell would act on (`|`, `&`, `;`, `<`, `>`, `` ` ``, `$NAME`): there is no shell, and the
/// program would get them literally.
pub fn split(line: &str) -> Result<Vec<String>, ValueError> {
    let reject = |problem: String| Err(ValueError::new(problem, COMMAND_SYNTAX));

    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut rest = line.chars().peekable();
    while let Some(found) = rest.next() {
        match found {
            '\'' | '"' => {
                let into = word.get_or_insert_default();
                if !quoted(found, &mut rest, into) {
                    return reject(format!("has an unterminated quote ({found})"));
                }
            }
            '\\' => match rest.next() {
                Some(next) => word.get_or_insert_default().push(next),
                None => return reject("ends with a backslash".to_owned()),
            },
            '|' | '&' | ';' | '<' | '>' | '`' => {
                return reject(format!(
                    "contains an unquoted `{found}`, but the command does not run in a shell"
                ));
            }
            '$' if names_setting(rest.clone()) => word.get_or_insert_default().push(found),
            '$' if rest
                .peek()
                .is_some_and(|c| c.is_ascii_alphabetic() || "_{(".contains(*c)) =>
            {
                return reject(
                    "contains an unquoted `$`, but the command does not run in a shell".to_owned(),
                );
            }
            _ if found.is_ascii_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(found),
        }
    }

    words.extend(word);
    Ok(words)
}

/// Writes `word` so that a shell reads it as one argument.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.,/:=@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Whether `(NAME)` follows a `$`. This is a setting reference that the node expands, not command
/// substitution.
fn names_setting(mut rest: impl Iterator<Item = char>) -> bool {
    rest.next() == Some('(')
        && rest.next().is_some_and(|first| first.is_ascii_uppercase())
        && rest.find(|next| !next.is_ascii_alphanumeric() && *next != '_') == Some(')')
}

/// Reads up to the closing quote. Returns false if there is none.
fn quoted(
    quote: char,
    rest: &mut std::iter::Peekable<std::str::Chars<'_>>,
    into: &mut String,
) -> bool {
    while let Some(found) = rest.next() {
        if found == quote {
            return true;
        }
        let escapes = quote == '"' && found == '\\';
        match rest.peek() {
            Some(&next) if escapes && "\"\\$`".contains(next) => {
                into.push(next);
                rest.next();
            }
            _ => into.push(found),
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn words_are_split_as_a_shell_splits_them() {
        for (line, words) in [
            ("server --port 80", vec!["server", "--port", "80"]),
            ("  a\t b\n", vec!["a", "b"]),
            (
                "sh -c 'exec x $PORT | y'",
                vec!["sh", "-c", "exec x $PORT | y"],
            ),
            (
                r#"say "a \"b\" \n" c\ d"#,
                vec!["say", r#"a "b" \n"#, "c d"],
            ),
            ("a'b'\"c\" ''", vec!["abc", ""]),
            ("grep foo$", vec!["grep", "foo$"]),
            ("db -p$(DB_PASSWORD)", vec!["db", "-p$(DB_PASSWORD)"]),
            ("", vec![]),
        ] {
            assert_eq!(split(line).expect(line), words, "{line}");
        }
    }

    #[test]
    fn shell_syntax_is_rejected_with_a_hint() {
        for line in [
            "a | b",
            "a && b",
            "a; b",
            "a > b",
            "server $PORT",
            "a $(b)",
            "a `b`",
            "a 'b",
            "a \"b",
            "a\\",
        ] {
            assert!(
                split(line).expect_err(line).allowed.contains("sh -c"),
                "{line}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_quoted_word_is_one_argument(word in "[ -~ä]{0,8}") {
            prop_assert_eq!(split(&quote(&word)).ok(), Some(vec![word]));
        }

        #[test]
        fn single_quotes_keep_any_text(words in prop::collection::vec("[^']{0,8}", 0..4)) {
            let line: Vec<String> = words.iter().map(|word| format!("'{word}'")).collect();
            prop_assert_eq!(split(&line.join(" ")).ok(), Some(words));
        }
    }
}
