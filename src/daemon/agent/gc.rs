//! Node-local garbage collection.

pub(crate) mod containers;
pub(crate) mod images;
pub(crate) mod logs;
pub(crate) mod orphans;
