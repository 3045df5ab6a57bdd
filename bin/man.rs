//! Generates man pages from a clap command, for `scripts/package`.

use std::fs::File;
use std::io;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

/// If this environment variable names a directory, a binary writes its man pages there and exits.
pub(crate) const OUTPUT_DIR_ENV: &str = "MAELSTROM_WRITE_MAN";

/// Writes a page for the command and for each visible subcommand.
///
/// # Errors
/// A page cannot be written.
pub(crate) fn generate(mut command: Command, dir: &Path) -> io::Result<()> {
    command.build();
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        generate(subcommand.clone(), dir)?;
    }

    // Render `before_help` and `after_help`, which hold the examples, manually: clap_mangen drops
    // the former and reflows the latter.
    let mut sections = Roff::new();
    let texts = [command.get_after_help(), command.get_before_help()];
    for text in texts.into_iter().flatten().map(ToString::to_string) {
        match text.strip_prefix("Examples:\n") {
            Some(examples) => sections
                .control("SH", ["EXAMPLES"])
                .control("nf", [])
                .text([roman(examples.trim_end())])
                .control("fi", []),
            None => sections.control("SH", ["NOTES"]).text([roman(&text)]),
        };
    }

    let source = concat!("maelstrom ", env!("CARGO_PKG_VERSION"));
    let page = Man::new(command.after_help(None::<&str>)).source(source);
    let mut file = File::create(dir.join(page.get_filename()))?;
    page.render(&mut file)?;
    sections.to_writer(&mut file)
}
