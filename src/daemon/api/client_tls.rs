//! TLS for what a node calls outside of its cluster: receivers of alerts, and a certificate authority.

use std::error::Error;
use std::sync::Arc;

use hyper_rustls::ConfigBuilderExt as _;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

/// The settings of a client that trusts these root certificates, or else those of the system, which it reads
/// from files.
pub(crate) fn config(roots: Option<&[CertificateDer<'static>]>) -> Result<ClientConfig, String> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match roots {
        Some(roots) => {
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots.iter().cloned());
            builder.with_root_certificates(store)
        }
        None => (builder.with_native_roots())
            .map_err(|error| format!("{error}; install the package ca-certificates"))?,
    };
    Ok(builder.with_no_client_auth())
}

/// The innermost error, which says the most.
pub(crate) fn cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    format!("{:.300}", error.to_string())
}
