//! Orders and renews certificates.

pub(crate) mod precheck;

