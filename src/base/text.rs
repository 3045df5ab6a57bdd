//! Lists as text.

use std::fmt::Display;

/// `slice::join` for an iterator of anything that can be displayed.
pub trait Join: Iterator<Item: Display> + Sized {
    /// Returns the items with `separator` between them.
    fn join(self, separator: &str) -> String {
        let items: Vec<_> = self.map(|item| item.to_string()).collect();
        items.join(separator)
    }
}

impl<I: Iterator<Item: Display>> Join for I {}
