//! Sans-IO lifecycles of key material: ACME certificate renewal and cluster secret rotation.

pub mod certificates;
pub mod keyring;
