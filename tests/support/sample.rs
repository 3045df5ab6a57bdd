//! Builds the sample component of the tests. Must not know what runs it.

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::path::PathBuf;
use std::sync::LazyLock;

/// The directory for what tests build. Cargo sets the variable for tests and benchmarks only.
pub fn build_dir() -> PathBuf {
    option_env!("CARGO_TARGET_TMPDIR").map_or_else(std::env::temp_dir, PathBuf::from)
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

/// The sample component, built once per run. As an example, cargo would build it only when all
/// targets are requested.
pub fn testapp() -> PathBuf {
    static BUILT: LazyLock<PathBuf> = LazyLock::new(|| {
        let path = build_dir().join(format!("testapp-{}", std::process::id()));
        let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/testapp.rs");
        let mut built = std::process::Command::new(rustc);
        built
            .args(["--edition", "2024", "-O", "-o"])
            .arg(&path)
            .arg(source);
        assert!(
            built.status().expect("rustc runs").success(),
            "the sample component does not build"
        );
        path
    });
    BUILT.clone()
}
