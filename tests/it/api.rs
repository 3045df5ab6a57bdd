//! The admin API and `maelctl`.

mod access;
mod cfg;
mod ctl;
mod dashboard;
