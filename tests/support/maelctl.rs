//! Runs `maelctl` as a user does.

use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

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

/// Starts `maelctl` in the background, with its output piped.
pub fn spawn(node: &Daemon, args: &[&str]) -> Child {
    let mut command = command(&address(node), args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("maelctl starts")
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
    let (found, text) = code_and_text(node, &line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(found, code, "{line}: {text}");
    text
}

/// Waits until one run has a result that starts with each of `expected`, in the form
/// `CHECK SUBJECT STATE DETAIL`. Other results are ignored, because this machine's disk may be full.
pub fn until_diagnosed(node: &Daemon, expected: &[&str]) {
    node.until(&format!("doctor reports {expected:?}"), || {
        let (code, output, errors) = maelctl(node, &["doctor", "-o", "json"]);
        let diagnosis: Value = serde_json::from_str(&output).expect(&errors);
        let checks = diagnosis["checks"].as_array().expect("checks");
        let exit_code = |check: &Value| match check["state"].as_str() {
            Some("failed") => Some(10),
            Some("unknown") => Some(11),
            _ => None,
        };
        assert_eq!(
            code,
            checks.iter().filter_map(exit_code).min().unwrap_or(0),
            "{output}"
        );
        let lines: Vec<_> = checks
            .iter()
            .map(|check| {
                assert_eq!(
                    check["remedy"].is_string(),
                    exit_code(check).is_some(),
                    "{check}"
                );
                ["check", "subject", "state", "detail"]
                    .map(|field| check[field].as_str().expect(field))
                    .join(" ")
            })
            .collect();
        expected
            .iter()
            .all(|start| lines.iter().any(|line| line.starts_with(start)))
    });
}
