//! Keeps the generated files in `docs/` in sync with the code.
//!
//! `scripts/docs generate` runs all tests named `*reference_is_up_to_date` in update mode.

use std::{env, fs};

/// Asserts that `docs/{file}` has this content, or writes it if `MAELSTROM_WRITE_DOCS` is set.
pub fn check_file(file: &str, content: &str) {
    let path = crate::root().join("docs").join(file);
    if fs::read_to_string(&path).is_ok_and(|current| current == content) {
        return;
    }
    assert!(
        env::var_os("MAELSTROM_WRITE_DOCS").is_some(),
        "docs/{file} is stale: run `scripts/docs generate` and commit the result"
    );
    fs::write(path, content).expect("docs/ is writable");
}

/// Like [`check_file`], for a page in `docs/reference/`.
pub fn check_page(name: &str, markdown: &str) {
    let notice = "<!-- Generated from the code by `scripts/docs generate`. Do not edit. -->";
    let content = format!("{notice}\n\n{}\n", markdown.trim_end());
    check_file(&format!("reference/{name}.md"), &content);
}

/// Renders a Markdown table, followed by a blank line.
pub fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n|{}\n", header.join(" | "), " --- |".repeat(N));
    for row in rows {
        let cells = row.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text + "\n"
}
