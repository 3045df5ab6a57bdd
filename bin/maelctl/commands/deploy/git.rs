//! Reads a project's Git commit without running the commands that its repository configures. A
//! project that arrives as an archive brings its own `.git/config`.

use std::path::Path;
use std::process::Command;

/// The commit that is checked out in `dir`, with `-dirty` if tracked files differ from it. `None`
/// without git or a repository.
pub(super) fn commit(dir: &Path) -> Option<String> {
    let commit = git(dir, &[], "rev-parse --short=12 HEAD")?;
    let keys = git(dir, &[], "config --list --name-only")?;
    let filters: Vec<_> = keys
        .lines()
        .filter(|key| key.starts_with("filter."))
        .collect();

    // `-c` cannot override such a key.
    if filters.iter().any(|key| key.contains('=')) {
        return None;
    }

    // Submodules have configurations of their own.
    let changes = git(
        dir,
        &filters,
        "status --porcelain --untracked-files=no --ignore-submodules",
    )?;
    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(format!("{}{suffix}", commit.trim()))
}

fn git(dir: &Path, cleared_keys: &[&str], args: &str) -> Option<String> {
    let mut command = Command::new("git");
    // Writing the index runs a hook, and a partial clone fetches objects through a remote helper.
    command
        .env("GIT_OPTIONAL_LOCKS", "0")
        .env("GIT_ALLOW_PROTOCOL", "none");
    for key in cleared_keys.iter().chain(&["core.fsmonitor"]) {
        command.arg("-c").arg(format!("{key}="));
    }

    let output = command
        .arg("-C")
        .arg(dir)
        .args(args.split(' '))
        .output()
        .ok()?;
    if !output.status.success() {
        return None;
    }
    String::from_utf8(output.stdout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_configuration_runs_no_commands() {
        let dir = tempfile::tempdir().unwrap();
        let script = "
            git init -q; echo a >file; echo '* filter=x' >.gitattributes; git add .
            git -c user.name=a -c user.email=a@b -c commit.gpgsign=false commit -qm a
            git config filter.x.clean 'touch ran; cat'; git config filter.x.required true
            git config core.fsmonitor 'touch ran'; git config core.hooksPath .
            printf '#!/bin/sh\ntouch ran' >post-index-change; chmod +x post-index-change
            touch -t 200101010000 file";
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&dir)
            .status();
        assert!(status.unwrap().success());

        let clean = commit(dir.path()).unwrap();
        std::fs::write(dir.path().join("file"), "b\n").unwrap();

        assert_eq!(commit(dir.path()), Some(format!("{clean}-dirty")));
        assert!(!dir.path().join("ran").exists());
    }
}
