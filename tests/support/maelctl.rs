//! Runs `maelctl` as a user does.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use super::daemon::Daemon;

/// Exit code, stdout, stderr.
pub type Outcome = (i32, String, String);

/// Builds a `maelctl` command that targets the given node address, with empty stdin.
pub fn command(node: &str, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_maelctl"));
    command.args(["--node", node]).args(words);
    command.env_remove("MAEL_NODE").stdin(Stdio::null());
    command
}

pub fn address(node: &Daemon) -> String {
    match node.site.netns {
        Some(_) => format!("unix:{}", node.dir.join("maelstrom.sock").display()),
        None => format!("http://{}", node.api),
    }
}

pub fn maelctl(node: &Daemon, words: &[&str]) -> Outcome {
    maelctl_at(&address(node), words)
}

pub fn maelctl_at(node: &str, words: &[&str]) -> Outcome {
    outcome(&command(node, words).output().expect("it runs"))
}

pub fn maelctl_with_input(node: &Daemon, words: &[&str], input: &str) -> Outcome {
    let mut child = command(&address(node), words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    // Ignore write errors, which mean that `maelctl` exited without reading stdin.
    let _ = child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(input.as_bytes());
    outcome(&child.wait_with_output().expect("it ends"))
}

/// Runs `maelctl` and returns its exit code and combined output (stdout, then stderr).
pub fn code_and_text(node: &Daemon, words: &[&str]) -> (i32, String) {
    let (code, output, errors) = maelctl(node, words);
    (code, output + &errors)
}

fn outcome(output: &Output) -> Outcome {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (
        output.status.code().unwrap_or(-1),
        text(&output.stdout),
        text(&output.stderr),
    )
}

/// Runs `maelctl` with whitespace-separated arguments and asserts the exit code. Returns stdout
/// followed by stderr.
pub fn expect(code: i32, node: &Daemon, line: &str) -> String {
    let (found, text) = code_and_text(node, &Vec::from_iter(line.split_whitespace()));
    assert_eq!(found, code, "{line}: {text}");
    text
}
