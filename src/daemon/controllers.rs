//! Control loops that reconcile observed state with the registry.

pub(crate) mod rollout;
