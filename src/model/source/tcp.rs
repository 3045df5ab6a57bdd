//! The `tcp` source: external connections to a port on every node.

use std::num::NonZeroU16;

use crate::model::fields::fields;
use crate::model::reader::{Errors, Object};
use crate::model::source::TriggerSection;

/// A node port whose connections are proxied as raw TCP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tcp {
    /// The port on which every node listens. A valid definition always has one.
    pub listen: Option<NonZeroU16>,
    /// The port of the component; `None` for its main port.
    pub port: Option<NonZeroU16>,
}

fields! { Tcp {
    listen: "listen" whole(1..=65_535),
    port: "port" whole(1..=65_535),
}}

impl TriggerSection for Tcp {
    const NAME: &'static str = "tcp";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        let listen = object.get("listen");
        if !listen.is_given() {
            listen.reject(e, "is missing", "the port of the nodes, 1 to 65535");
        }
    }
}
