//! Describes what an earlier release changed, from the states that are kept for its rollback.

use std::collections::BTreeMap;
use std::fmt::Display;

use maelstrom_deploy::release::Release;
use maelstrom_model::source::Source;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ReleaseSide;

use super::{fields, project_fields, sources};

/// One line for each component or event source that differs, such as `shop-web: env.MODE`.
pub(crate) fn past_changes(
    definitions: &Definitions,
    owner: &ReleaseOwner,
    release: &Release,
) -> Vec<String> {
    let state = |side| definitions.releases.get(owner, release.id, side);
    let Some((before, target)) = state(ReleaseSide::Before).zip(state(ReleaseSide::Target)) else {
        return Vec::new();
    };

    let components = compare(
        &before.components,
        &target.components,
        target.prune,
        |name, was, wanted| {
            let old = definitions.wanted(name, was).ok()?;
            let new = definitions.wanted(name, wanted).ok()?;
            Some([fields(&old, &new), project_fields(was, wanted)].concat())
        },
    );

    let sources = compare(
        &before.sources,
        &target.sources,
        true,
        |name, was, wanted| {
            let old = Source::parse(name, was).ok()?;
            let mut new = Source::parse(name, wanted).ok()?;
            // A release leaves a paused source paused.
            new.enabled = old.enabled;
            Some(sources::changed_fields(&old, &new))
        },
    );

    let sources = sources.into_iter().map(|line| format!("source {line}"));
    components.into_iter().chain(sources).collect()
}

/// What `target` lacks counts as removed only with `prune`.
fn compare<N: Ord + Display, T>(
    before: &BTreeMap<N, T>,
    target: &BTreeMap<N, T>,
    prune: bool,
    changed_fields: impl Fn(&N, &T, &T) -> Option<Vec<String>>,
) -> Vec<String> {
    let changed = target.iter().filter_map(|(name, wanted)| {
        let text = match before.get(name) {
            Some(was) => changed_fields(name, was, wanted)?.join(", "),
            None => "created".to_owned(),
        };
        (!text.is_empty()).then(|| format!("{name}: {text}"))
    });
    let removed = before
        .keys()
        .filter(|name| prune && !target.contains_key(name))
        .map(|name| format!("{name}: removed"));
    changed.chain(removed).collect()
}
