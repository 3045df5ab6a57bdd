//! Runs `maelctl` as a user does.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use super::daemon::Daemon;

/// Exit code, stdout, stderr.
pub type CommandOutput = (i32, String, String);

/// Builds a `maelctl` command that targets the given node address, with empty stdin.
pub fn command(node: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_maelctl"));
    command.args(["--node", node]).args(args);
    command.env_remove("MAEL_NODE").stdin(Stdio::null());
    command.env("MAEL_ALLOW", "host-paths");
    command
}

pub fn address(node: &Daemon) -> String {
    match node.site.netns {
        Some(_) => format!("unix:{}", node.dir.join("maelstrom.sock").display()),
        None => format!("http://{}", node.api),
    }
}

pub fn maelctl(node: &Daemon, args: &[&str]) -> CommandOutput {
    maelctl_at(&address(node), args)
}

pub fn maelctl_at(node: &str, args: &[&str]) -> CommandOutput {
    outcome(&command(node, args).output().expect("it runs"))
}

pub fn maelctl_with_input(node: &Daemon, args: &[&str], input: &str) -> CommandOutput {
    let mut child = command(&address(node), args)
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
pub fn code_and_text(node: &Daemon, args: &[&str]) -> (i32, String) {
    let (code, output, errors) = maelctl(node, args);
    (code, output + &errors)
}

fn outcome(output: &Output) -> CommandOutput {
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
