//! Control loops that reconcile observed state with the registry.

pub(crate) mod acme;
pub(crate) mod alerts;
pub(crate) mod gc;
pub(crate) mod rollout;
pub(crate) mod volumes;
