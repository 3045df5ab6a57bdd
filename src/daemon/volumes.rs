//! Named volumes: their placement, moves, snapshots, restores and off-site backups.

pub(crate) mod backup;
pub(crate) mod binding;
pub(crate) mod boot_gate;
pub(crate) mod controller;
pub(crate) mod fencing;
pub(crate) mod moves;
pub(crate) mod offsite;
pub(crate) mod restore;
pub(crate) mod rpc;
pub(crate) mod seeds;
pub(crate) mod snapshots;
pub(crate) mod status;
