//! Finds the protected routes that an application could resolve a path to. Unlike a router, it
//! returns all of them, and treats an ambiguous segment as matching everything below it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use maelstrom_model::source::Segment;

use super::{RouteTarget, pattern};

/// Bounds recursion. A deeper route is indexed as a prefix of this many segments.
const DEPTH_MAX: usize = 32;

/// A trie of the [folded](pattern::fold) path segments of one host's protected routes.
#[derive(Debug, Default)]
pub(super) struct PolicyIndex {
    literals: BTreeMap<String, Self>,
    parameter: Option<Box<Self>>,
    /// The routes that end at this node.
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    target: Arc<RouteTarget>,
    folded_prefix: String,
    covers_subpaths: bool,
}

impl PolicyIndex {
    pub(super) fn insert(&mut self, path: &str, target: Arc<RouteTarget>) {
        let folded = pattern::fold(path);
        let mut segments = Segment::split(&folded);
        let mut node = self;
        for segment in segments.by_ref().take(DEPTH_MAX) {
            node = match segment {
                Segment::Literal(text) => node.literals.entry(text.to_owned()).or_default(),
                Segment::Parameter | Segment::Greedy => {
                    &mut **node.parameter.get_or_insert_default()
                }
            };
        }

        node.entries.push(Entry {
            folded_prefix: pattern::fold(&target.prefix),
            covers_subpaths: target.template.is_none()
                || path.ends_with("+}")
                || segments.next().is_some(),
            target,
        });
    }

    pub(super) fn find(&self, path: &str) -> Vec<&Arc<RouteTarget>> {
        let mut found = Vec::new();
        self.walk(path.strip_prefix('/').unwrap_or(path), &mut found);
        if !found.is_empty() {
            let folded = pattern::fold(path);
            found.retain(|entry| pattern::may_cover(&entry.folded_prefix, &folded));
        }
        found.into_iter().map(|entry| &entry.target).collect()
    }

    fn walk<'a>(&'a self, path: &str, found: &mut Vec<&'a Entry>) {
        if path.is_empty() {
            return found.extend(&self.entries);
        }

        // Split before decoding, because servers disagree on whether `%2F` separates segments.
        let (segment, rest) = path.split_once('/').unwrap_or((path, ""));
        let segment = pattern::fold(segment);
        let start = pattern::unambiguous_start(&segment);
        if start.is_empty() {
            return self.collect(found);
        }

        found.extend(self.entries.iter().filter(|entry| entry.covers_subpaths));
        if start.len() < segment.len() {
            self.literals
                .range::<str, _>((Bound::Included(start), Bound::Unbounded))
                .take_while(|(literal, _)| literal.starts_with(start))
                .for_each(|(_, child)| child.collect(found));
        } else if let Some(child) = self.literals.get(start) {
            child.walk(rest, found);
        }

        match &self.parameter {
            Some(child) if pattern::is_single_segment(&segment) => child.walk(rest, found),
            Some(child) => child.collect(found),
            None => {}
        }
    }

    fn collect<'a>(&'a self, found: &mut Vec<&'a Entry>) {
        found.extend(&self.entries);
        for child in self.literals.values().chain(self.parameter.as_deref()) {
            child.collect(found);
        }
    }
}
