//! Component lookup for the data plane.

use std::fmt;
use std::sync::Arc;

use maelstrom_activation::endpoints::EndpointSet;
use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::cfg::CfgName;

/// A component and its live instances.
pub type LiveComponent = (Arc<Component>, Arc<EndpointSet>);

/// Looks up components; implemented by the daemon's catalog.
pub trait ComponentLookup: fmt::Debug + Send + Sync + 'static {
    /// The current definition and its live instances; `None` if there is no such component.
    fn live(&self, name: &ComponentName) -> Option<LiveComponent>;

    /// A host under which clients reach the component.
    fn host(&self, name: &ComponentName) -> Option<String>;

    /// Returns the value of the component's setting, falling back to the global setting of that
    /// name. Returns `None` if this node can read neither.
    fn setting(&self, component: &ComponentName, name: &CfgName) -> Option<Vec<u8>>;
}
