//! Sans-IO lifecycles of key material: ACME certificate renewal and cluster secret rotation.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod certificates;
pub mod keyring;
