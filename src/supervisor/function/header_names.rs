//! Recovers the original case of header names, which hyper lowercases. REST API events preserve
//! case, so functions look up names like `Authorization`.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// Maps lowercase header names to their original spelling.
pub(super) type HeaderNames = BTreeMap<String, String>;

/// Raw bytes of the current request head; `None` while reading a body.
///
/// The node does not pipeline, so each request starts at a read boundary.
#[derive(Debug, Default)]
pub(super) struct RawHead(RefCell<Option<Vec<u8>>>);

impl RawHead {
    /// Returns the header names just read, and pauses recording until [`Self::expect_next`].
    pub(super) fn names(&self) -> HeaderNames {
        let head = self.0.take().unwrap_or_default();
        let lines = head
            .split(|byte| *byte == b'\n')
            .skip(1)
            .take_while(|line| !line.trim_ascii().is_empty());
        let names = lines.filter_map(|line| line.split(|byte| *byte == b':').next());
        names
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .map(|name| (name.to_ascii_lowercase(), name))
            .collect()
    }

    pub(super) fn expect_next(&self) {
        self.0.replace(Some(Vec::new()));
    }

    pub(super) fn record(&self, bytes: &[u8]) {
        if let Some(head) = &mut *self.0.borrow_mut() {
            head.extend_from_slice(bytes);
        }
    }
}
