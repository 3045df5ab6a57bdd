//! Certificates and keys.

mod https;
mod rotation;
