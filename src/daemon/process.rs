//! The process of a daemon: started, checked, signalled and replaced.

pub(crate) mod check;
pub(crate) mod serve;
pub(crate) mod signals;
pub(crate) mod successor;
pub(crate) mod systemd;
