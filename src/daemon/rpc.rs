//! Requests and streams between nodes.

pub(crate) mod logs;
pub(crate) mod request;
pub(crate) mod stream;
