//! Node-local garbage collection.

pub(crate) mod images;
pub(crate) mod orphans;

