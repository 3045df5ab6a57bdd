//! What an instance may call: its own project, its `uses`, and the members of its networks.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::NetworkAlias;

use super::Denied;
use crate::rows::Definitions;

/// The members of the networks of `caller`, with each of their names.
fn neighbors<'a>(
    definitions: &'a Definitions,
    caller: &'a Component,
) -> BTreeSet<&'a (ComponentName, NetworkAlias)> {
    if !caller.has_peers() {
        return BTreeSet::new();
    }

    let aliases = caller.network_aliases.iter();
    let networks: BTreeSet<_> = aliases.map(|alias| &alias.network).collect();
    networks
        .into_iter()
        .flat_map(|network| definitions.network_members(network))
        .collect()
}

/// Those of the caller's `names` that several services have, with these services. They are all of one
/// project, so that another cannot take a share of its traffic.
pub fn shared_aliases(
    definitions: &Definitions,
    caller: &Component,
    names: &BTreeMap<String, ComponentName>,
) -> BTreeMap<String, BTreeSet<ComponentName>> {
    let mut shared = BTreeMap::<_, BTreeSet<_>>::new();
    for (member, alias) in neighbors(definitions, caller) {
        if let Some(first) = names.get(&alias.name)
            && first != member
            && definitions.project_of(first) == definitions.project_of(member)
        {
            let services = shared.entry(alias.name.clone()).or_default();
            services.extend([first.clone(), member.clone()]);
        }
    }
    shared
}

/// The names that an instance of `caller` resolves through its networks, links and `peers`.
pub fn visible_names(
    definitions: &Definitions,
    caller: &Component,
) -> BTreeMap<String, ComponentName> {
    // If a name is ambiguous, `peers` wins.
    let mut names = caller.peer_names();
    for (member, NetworkAlias { name, network }) in neighbors(definitions, caller) {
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

/// The sender of a request to the Lambda API.
#[derive(Debug, Clone)]
pub enum Caller {
    /// A client of the `lambda_api` listener.
    Listener,
    Instance(ComponentName),
    /// Another user's process that connected to the socket of an instance on the host network.
    OtherUser,
}

impl Caller {
    /// The component of the service with this name in the caller's project.
    pub fn sibling(&self, definitions: &Definitions, service: &str) -> Option<ComponentName> {
        let Self::Instance(caller) = self else {
            return None;
        };
        let project = definitions.project_of(caller);
        let name = format!("{project}-{service}").parse().ok()?;
        (definitions.project_of(&name) == project).then_some(name)
    }

    pub fn authorize(&self, definitions: &Definitions, function: &Component) -> Result<(), Denied> {
        match self {
            Self::Listener => Ok(()),
            Self::Instance(caller) => check_invoke(definitions, caller, &function.name),
            Self::OtherUser => Err(Denied {
                message: "access denied: this Lambda API endpoint belongs to an instance that runs as another user".to_owned(),
                hint: "use the calling instance's own `AWS_ENDPOINT_URL_LAMBDA`, or the node's `lambda_api` address".to_owned(),
            }),
        }
    }
}

/// Authorizes an instance's request to the Lambda API.
pub(super) fn check_invoke(
    definitions: &Definitions,
    caller: &ComponentName,
    function: &ComponentName,
) -> Result<(), Denied> {
    let is_known = |caller: &Component| {
        caller.uses.iter().any(|used| used.component == *function)
            || visible_names(definitions, caller)
                .values()
                .any(|name| name == function)
    };
    if definitions.project_of(caller) == definitions.project_of(function)
        || definitions
            .component(caller)
            .is_some_and(|entry| is_known(&entry.value))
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
