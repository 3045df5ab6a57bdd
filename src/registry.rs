//! The local registry: its writer thread, edits and typed row views.

pub(crate) mod access;
mod api_error;
pub(crate) mod audit;
pub(crate) mod cascade;
pub(crate) mod catalog;
pub(crate) mod edit;
pub(crate) mod image_credentials;
pub(crate) mod image_digest;
pub(crate) mod rollout_view;
pub(crate) mod rows;
pub(crate) mod secrets;
pub mod store;
pub(crate) mod workers;
pub(crate) mod writer;
