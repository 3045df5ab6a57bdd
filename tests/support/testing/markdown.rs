//! Finds the Markdown files of the repository.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the content of every Markdown file by canonical path.
pub fn files() -> BTreeMap<PathBuf, String> {
    let root = crate::root().canonicalize().expect("the repository");
    let children = |dir: &Path| {
        let entries = fs::read_dir(dir).expect("a directory");
        entries
            .map(|entry| entry.expect("an entry").path())
            .collect::<Vec<_>>()
    };
    let mut pending = children(&root);
    pending.retain(|path| path.is_file());
    pending.extend(
        [
            ".github",
            "docs",
            "examples",
            "packaging",
            "simulations",
            "src",
        ]
        .map(|dir| root.join(dir)),
    );
    let mut files = BTreeMap::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(children(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            let text = fs::read_to_string(&path).expect("UTF-8");
            files.insert(path, text);
        }
    }
    files
}
