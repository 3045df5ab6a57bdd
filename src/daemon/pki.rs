//! Certificates and keys: ACME, the TLS listeners, join tokens and rotation of the cluster secret.

pub(crate) mod acme;
pub(crate) mod exposed;
pub(crate) mod join;
pub(crate) mod rotation;
pub(crate) mod status;
pub(crate) mod tls;
