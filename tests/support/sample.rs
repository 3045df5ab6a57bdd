//! Builds the sample programs of the tests, and locates third-party tools.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Cargo's scratch directory, `target/tmp`.
pub fn build_dir() -> PathBuf {
    // Cargo sets the variable for tests and benchmarks, but not for examples.
    let dir = option_env!("CARGO_TARGET_TMPDIR").map_or_else(
        || {
            let example = std::env::current_exe().expect("own path");
            example
                .ancestors()
                .nth(3)
                .expect("the target directory")
                .join("tmp")
        },
        PathBuf::from,
    );
    std::fs::create_dir_all(&dir).expect("a scratch directory");
    dir
}

/// The cache in which `scripts/tools` installs third-party programs.
pub fn tools_dir() -> PathBuf {
    let var = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    var("MAELSTROM_TOOLS").unwrap_or_else(|| {
        let cache = var("XDG_CACHE_HOME").or_else(|| Some(var("HOME")?.join(".cache")));
        cache.unwrap_or_default().join("maelstrom-tools")
    })
}

/// Builds the sample component if necessary and returns the path of its binary.
pub fn testapp() -> PathBuf {
    compile("testapp.rs", "testapp", &["-O"])
}

/// The sample component, statically linked for images without a libc.
pub fn static_testapp() -> PathBuf {
    let flags = ["-O", "-Ctarget-feature=+crt-static", "-Cstrip=symbols"];
    compile("testapp.rs", "testapp-static", &flags)
}

/// Builds the sample Lambda function if necessary and returns the path of its binary.
pub fn testfunction() -> PathBuf {
    compile("testfunction.rs", "testfunction", &[])
}

/// The sample Lambda function, statically linked for images without a libc.
pub fn static_testfunction() -> PathBuf {
    let flags = ["-Ctarget-feature=+crt-static", "-Cstrip=symbols"];
    compile("testfunction.rs", "testfunction-static", &flags)
}

/// Locks an existing file until the result is dropped. Unlike a mutex, this also works under
/// nextest, where each test is a process.
pub fn lock(path: &Path) -> File {
    let file = File::open(path).expect("a file to lock");
    file.lock().expect("a file lock");
    file
}

/// Compiles a file of this directory unless the binary is up to date. Cargo builds examples only
/// when all targets are requested.
fn compile(source: &str, name: &str, flags: &[&str]) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/support")
        .join(source);
    let binary = build_dir().join(name);
    let modified = |path: &Path| path.metadata().and_then(|meta| meta.modified()).ok();
    let _lock = lock(&source);
    if modified(&binary) <= modified(&source) {
        let partial = binary.with_extension("partial");
        let status = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
            .args(["--edition", "2024", "-o"])
            .args([&partial, &source])
            .args(flags)
            .status();
        assert!(
            status.expect("rustc runs").success(),
            "cannot compile {name}"
        );
        std::fs::rename(partial, &binary).expect("renamed");
    }
    binary
}
