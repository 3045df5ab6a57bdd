//! The `tcp` source: external connections to a port on every node.

use std::num::NonZeroU16;

use ipnet::IpNet;
use strum::{IntoStaticStr, VariantArray};

use crate::Component;
use crate::fields::{NamedEnum, fields};
use crate::reader::{Errors, Object};
use crate::source::TriggerSection;
use crate::source::access_policy::networks;

/// A node port whose connections are proxied as raw TCP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tcp {
    /// The port on which every node listens. A valid definition always has one.
    pub listen: Option<NonZeroU16>,
    /// The port of the component; `None` for its main port.
    pub port: Option<NonZeroU16>,
    /// Allowed client networks. Empty allows all.
    pub allow: Vec<IpNet>,
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Whether remote clients may reach an instance that sees them as localhost.
    pub appear_local: bool,
}

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum ProxyProtocol {
    V1,
    V2,
}

impl NamedEnum for ProxyProtocol {}

fields! { Tcp {
    listen: "listen" whole(1..=65_535),
    port: "port" whole(1..=65_535),
    /// IP allowlist. Connections from other clients are reset [default: all clients]
    allow: "allow" with(networks) = Vec::new(),
    proxy_protocol: "proxy_protocol" choice(),
    appear_local: "appear_local" flag() = false,
}}

impl Tcp {
    /// Explains [`Self::is_local_only`].
    pub const LOCAL_ONLY: &str = "remote clients are rejected because the component uses the host \
        network, where they would appear to connect from localhost and \
        could bypass authentication; if the application grants no special \
        access to localhost, allow them with `tcp.appear_local` (`--appear-local`)";

    /// Whether only loopback clients are accepted. The PROXY protocol makes no difference, because
    /// a server that does not expect the header may skip it, as Redis does.
    pub fn is_local_only(&self, component: &Component) -> bool {
        component.uses_host_network() && !self.appear_local
    }

    /// Returns a warning about the address that `component` sees.
    pub fn warning(&self, component: &Component) -> Option<&'static str> {
        if self.is_local_only(component) {
            return Some(Self::LOCAL_ONLY);
        }
        (!self.appear_local && self.proxy_protocol.is_none()).then_some(
            "client IP addresses are not preserved: the application sees the node's address, so it \
             must not grant access based on a local source IP; to preserve client addresses, set \
             `tcp.proxy_protocol` or use the component's `publish` field",
        )
    }
}

impl TriggerSection for Tcp {
    const NAME: &'static str = "tcp";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        let listen = object.get("listen");
        if !listen.is_given() {
            listen.reject(e, "is missing", "the port to listen on, 1 to 65535");
        }
    }
}
