//! The local registry: its writer thread, edits and typed row views.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod access;
mod api_error;
pub mod audit;
mod cascade;
pub mod catalog;
pub mod edit;
mod image_credentials;
pub mod image_digest;
pub mod rollout_view;
pub mod rows;
pub mod secrets;
mod start_order;
mod stop_order;
pub mod store;
pub mod workers;
pub mod writer;
