//! What an instance may call: its own project, its `uses`, and the members of its networks.

use std::collections::{BTreeMap, BTreeSet};

use super::Denied;
use crate::base::id::ComponentName;
use crate::model::Component;
use crate::model::component::NetworkAlias;
use crate::registry::rows::Definitions;

/// The names that an instance of `caller` resolves through its networks, links and `peers`.
pub(crate) fn visible_names(
    definitions: &Definitions,
    caller: &Component,
) -> BTreeMap<String, ComponentName> {
    let aliases = caller.network_aliases.iter().filter(|_| caller.has_peers());
    let networks = BTreeSet::from_iter(aliases.map(|alias| &alias.network));
    let members = networks
        .into_iter()
        .flat_map(|network| definitions.network_members(network));
    // If a name is ambiguous, `peers` wins.
    let mut names = caller.peer_names();
    for (member, NetworkAlias { name, network }) in BTreeSet::from_iter(members) {
        let qualified = format!("{name}.{}", network.to_ascii_lowercase());
        for name in [name.clone(), qualified] {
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

/// Authorizes an instance's request to the Lambda API.
pub(crate) fn check_invoke(
    definitions: &Definitions,
    caller: &ComponentName,
    function: &ComponentName,
) -> Result<(), Denied> {
    let is_known = |caller: &Component| {
        caller.uses.iter().any(|one| one.component == *function)
            || (visible_names(definitions, caller).values()).any(|one| one == function)
    };
    if definitions.project_of(caller) == definitions.project_of(function)
        || (definitions.component(caller)).is_some_and(|entry| is_known(&entry.value))
    {
        return Ok(());
    }
    Err(Denied {
        message: format!(
            "component {caller} may not invoke {function}, which is in another project"
        ),
        hint: format!("add {function} to the `uses` list of {caller}"),
    })
}
