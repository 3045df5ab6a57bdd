//! Plans and executes releases, watches rollouts and removes expired previews.

pub(crate) mod checkouts;
pub(crate) mod controller;
pub(crate) mod image_volumes;
pub(crate) mod locks;
pub(crate) mod login_files;
pub(crate) mod planner;
pub(crate) mod previews;
pub(crate) mod project_nodes;
pub(crate) mod removal;
pub(crate) mod rollout;
pub(crate) mod rpc;
pub(crate) mod status;
pub(crate) mod updates;
pub(crate) mod waiting;
