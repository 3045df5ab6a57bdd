//! An isolated working directory and configuration for running `maelctl` as a user.

#![allow(dead_code, unreachable_pub, reason = "shared by tests only")]

use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::daemon::Daemon;
use super::maelctl;

pub struct Workstation {
    dir: TempDir,
}

impl Workstation {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        Self { dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file, creating its parent directories.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("folders");
        std::fs::write(path, text).expect("written");
    }

    /// Replaces a text in a file.
    pub fn edit(&self, name: &str, before: &str, after: &str) {
        let text = std::fs::read_to_string(self.path(name)).expect("a file");
        assert!(text.contains(before), "{name} has no {before}");
        self.write(name, &text.replace(before, after));
    }

    /// Builds a `maelctl` command from space-separated arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_maelctl"));
        command.args(line.split(' ')).current_dir(self.dir.path());
        command.env_remove("MAEL_NODE").stdin(Stdio::null());
        command.env("MAEL_ALLOW", "host-paths");
        command.env("XDG_CONFIG_HOME", self.path(".config"));
        command.env("XDG_CACHE_HOME", self.path(".cache"));
        command
    }

    /// Runs `maelctl` against `node` and returns its exit code and combined output (stderr, then
    /// stdout).
    pub fn run(&self, node: &Daemon, line: &str) -> (i32, String) {
        outcome(self.command(line).env("MAEL_NODE", maelctl::address(node)))
    }

    /// Runs a command, asserts its exit code and returns its output.
    pub fn expect(&self, code: i32, node: &Daemon, line: &str) -> String {
        let (found, text) = self.run(node, line);
        assert_eq!(found, code, "maelctl {line}:\n{text}");
        text
    }
}

pub fn outcome(command: &mut Command) -> (i32, String) {
    let output = command.output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

/// Panics unless the text has all these parts.
#[track_caller]
pub fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

/// Creates a client machine with the sample projects and their images.
pub fn laptop() -> Workstation {
    let laptop = Workstation::new();
    let samples = maelstrom_testing::root().join("tests/projects/.");
    let run = |script: &str| {
        let (code, text) = outcome(
            Command::new("sh")
                .args(["-ec", script])
                .arg(&samples)
                .current_dir(laptop.path("")),
        );
        assert_eq!(code, 0, "{script}: {text}");
    };
    run("cp -r \"$0\" .");
    // Serialize image builds across tests, so that later builds hit the build cache and the tags
    // keep pointing to the same images. Attestations would give each build a new ID.
    let _lock = super::sample::lock(&samples);
    // The legacy builder's cache lookup for `FROM scratch` reads every image without a parent, and
    // fails if another test removes one meanwhile, so a failed build is retried.
    run("cd image; cp \"$(command -v busybox)\" busybox; cc -O2 -static -w -o tcp tcp.c; cp tcp proxy
         export BUILDX_NO_DEFAULT_ATTESTATIONS=1
         build() { docker build -q --target $1 -t sample-$1:1 .; }
         for target in db cache web; do build $target || build $target || build $target; done");
    laptop
}
