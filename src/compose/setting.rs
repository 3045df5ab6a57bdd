//! Reads the settings of a whole project, which a flag of `deploy` or the top-level `x-maelstrom` gives.

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::yaml::Node;

/// The text of a setting, and its place if that is in a file.
pub(super) struct Setting<'a> {
    pub(super) text: &'a str,
    node: Option<&'a Node>,
}

impl<'a> Setting<'a> {
    /// The `flag`, or else the `key` among the top-level keys `top`. An empty variable leaves the default.
    pub(super) fn find(flag: Option<&'a str>, top: &'a Node, key: &str) -> Option<Self> {
        let node = top.get("x-maelstrom").and_then(|it| it.get(key));
        let node = node.filter(|_| flag.is_none());
        let text = flag.or_else(|| Some(node?.text().unwrap_or("a map or list")))?;
        (!text.is_empty()).then_some(Self { text, node })
    }

    /// Reports that the text is no valid `what`, and which values are.
    pub(super) fn refuse(&self, what: &str, valid: &str, diagnostics: &Diagnostics) {
        let problem = format!("invalid {what} ({}); use {valid}", self.text);
        match self.node {
            Some(node) => diagnostics.error(node, problem),
            None => diagnostics.fail(problem),
        }
    }
}

impl ComposeFiles {
    /// The value of a flag that later deploys remember: the `given` one, or else the `last`, unless the
    /// files now set `key`.
    pub fn remembered(&self, key: &str, given: Option<&str>, last: Option<&str>) -> Option<String> {
        let is_in_file = self.root.get(&format!("x-maelstrom.{key}")).is_some();
        let last = last.filter(|_| !is_in_file);
        given.or(last).map(str::to_owned)
    }
}
