//! Delivers alerts.

pub(crate) mod receiver;

