//! The admin API and `maelctl`.

pub(crate) mod access;
mod cfg;
mod ctl;
mod dashboard;
