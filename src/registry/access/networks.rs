//! The names that the members of a network share, subject to token scope.
//!
//! Scope is checked at resolution instead of at the write. Otherwise a token could join a network
//! before its victim does, or block the victim's deployments by doing so.

use std::collections::{BTreeMap, BTreeSet};

use super::Token;
use crate::base::id::ComponentName;
use crate::model::Component;
use crate::model::component::NetworkAlias;
use crate::registry::rows::Definitions;
use crate::registry::rows::authors::Input;

/// The token that added an alias. An alias that an admin wrote is a grant.
fn author<'a>(
    definitions: &'a Definitions,
    member: &ComponentName,
    alias: &NetworkAlias,
) -> Option<&'a Token> {
    definitions
        .authors
        .of(&Input::Alias(member.clone(), alias.clone()))
}

/// The names that an instance of `caller` resolves through its networks, links and `peers`.
pub(crate) fn visible_names(
    definitions: &Definitions,
    caller: &Component,
    is_privileged: bool,
) -> BTreeMap<String, ComponentName> {
    let mut joined = BTreeMap::<&str, Vec<Option<&Token>>>::new();
    for alias in caller.network_aliases.iter().filter(|_| caller.has_peers()) {
        joined
            .entry(&alias.network)
            .or_default()
            .push(author(definitions, &caller.name, alias));
    }
    let mut visible = Vec::new();
    let preview = definitions.previews.of(&caller.name);
    for (network, joiners) in joined {
        for (member, alias) in definitions.network_members(network) {
            let token = author(definitions, member, alias);
            let may_call = definitions.previews.of(member) == preview
                && joiners
                    .iter()
                    .any(|one| one.is_none_or(|one| one.has(member.as_str())));
            if may_call && token.is_none_or(|one| !is_privileged && one.has(caller.name.as_str())) {
                visible.push((token.is_some(), member, alias));
            }
        }
    }
    // If a name is ambiguous, `peers` wins, and then an admin's alias.
    visible.sort();
    let mut names = caller.peer_names();
    for (_, member, NetworkAlias { name, network }) in visible {
        for name in [
            name.clone(),
            format!("{name}.{}", network.to_ascii_lowercase()),
        ] {
            names.entry(name).or_insert_with(|| member.clone());
        }
    }
    for link in &caller.network_links {
        if let Some(member) = names.get(&link.name).cloned() {
            names.insert(link.alias.clone(), member);
        }
    }
    names
}

impl Token {
    /// The networks on which some members would not share names with `new`, if this token wrote it.
    pub(crate) fn restricted_networks<'a>(
        &self,
        definitions: &Definitions,
        new: &'a Component,
    ) -> BTreeSet<&'a str> {
        let old = definitions.component(&new.name);
        let is_restricted = |alias: &&NetworkAlias| {
            let is_granted = old.is_some_and(|old| old.value.network_aliases.contains(alias))
                && author(definitions, &new.name, alias).is_none();
            !is_granted
                && definitions
                    .network_members(&alias.network)
                    .any(|(member, _)| !self.has(member.as_str()))
        };
        new.network_aliases
            .iter()
            .filter(is_restricted)
            .map(|alias| alias.network.as_str())
            .collect()
    }
}
