//! Suppresses the notes about a project's files that its current release already had. The warnings of
//! a plan describe the state of the cluster, so they are never suppressed.
//!
//! A release stores their hashes, so every checkout and CI job agrees on what is new.

use std::collections::BTreeSet;

use maelstrom_base::hash::hash64;
use maelstrom_compose::Diagnostics;

use crate::context::Context;
use crate::exit::Failure;
use crate::local_project::report_diagnostics;

#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The hashes that the current release stores.
    pub(super) known: BTreeSet<String>,
    /// The hashes to store with the new release.
    pub(super) seen: BTreeSet<String>,
}

impl Notes {
    /// Records a note, and returns whether the current release lacks it.
    fn is_new(&mut self, text: &str) -> bool {
        let hash = format!("{:016x}", hash64(text.as_bytes()));
        let is_new = !self.known.contains(&hash);
        self.seen.insert(hash);
        is_new
    }

    /// Prints a note if it is new, and returns whether it is.
    pub(super) fn print(&mut self, text: &str, context: &Context) -> bool {
        let is_new = self.is_new(text);
        if is_new {
            context.print_status(text);
        }
        is_new
    }

    /// Prints the new diagnostics. If `result` is `None`, prints all of them and fails.
    pub(super) fn report<T>(
        &mut self,
        result: Option<T>,
        diagnostics: &Diagnostics,
        context: &Context,
    ) -> Result<T, Failure> {
        let Some(result) = result else {
            return report_diagnostics(None, diagnostics, context);
        };
        for diagnostic in diagnostics.take() {
            // The location is left out, because any edit above it changes the line number.
            if self.is_new(&diagnostic.text) {
                context.print_status(&diagnostic.to_string());
            }
        }
        Ok(result)
    }
}
