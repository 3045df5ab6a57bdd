//! Plans and executes releases, watches rollouts and removes expired previews.

pub(crate) mod controller;
pub(crate) mod previews;
pub(crate) mod project_nodes;
pub(crate) mod rollout;
pub(crate) mod rpc;
