//! The name and labels that an operator gives a node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A patch to a node's name or labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NodeChange {
    pub name: Option<String>,
    /// Labels to set; `null` removes a label. Omitted labels are unchanged.
    pub labels: BTreeMap<String, Option<String>>,
}

impl NodeChange {
    pub fn apply(&self, name: &mut String, labels: &mut BTreeMap<String, String>) {
        if let Some(new) = &self.name {
            name.clone_from(new);
        }
        for (key, value) in &self.labels {
            labels.remove(key);
            labels.extend(value.clone().map(|value| (key.clone(), value)));
        }
    }
}
