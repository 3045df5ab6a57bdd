//! The node configuration that provisioning writes, and the part of it that new nodes inherit.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::ensure;

use crate::cli;
use crate::exit::Failure;

/// Where `host.sh` installs the root certificate of a private ACME server.
const ACME_ROOT_PATH: &str = "/etc/maelstrom/acme-root.pem";

/// Keys that decide which cluster a node belongs to, and how provisioning reaches the node.
const RESERVED: &[&str] = &[
    "data_dir",
    "isolated",
    "join",
    "new_id",
    "socket",
    "socket_group",
    "token",
    "token_file",
];

/// Keys that describe one host.
const PER_HOST: &[&str] = &["advertise", "docker_host", "labels", "memory", "name"];

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NodeConfig {
    pub(super) options: BTreeMap<String, String>,
    /// The contents of the file that the `acme_root` key names.
    pub(super) acme_root: Option<String>,
}

impl NodeConfig {
    pub(super) fn new(options: &[(String, String)]) -> Self {
        Self {
            options: options.iter().cloned().collect(),
            acme_root: None,
        }
    }

    pub(super) fn set_default(&mut self, key: &str, value: &str) {
        self.options
            .entry(key.to_owned())
            .or_insert_with(|| value.to_owned());
    }

    pub(super) fn set_default_acme_root(&mut self, pem: String) {
        if !self.options.contains_key("acme_root") {
            self.set_default("acme_root", ACME_ROOT_PATH);
            self.acme_root = Some(pem);
        }
    }

    /// Fills in the cluster-wide options of an existing node.
    pub(super) fn inherit(&mut self, member: &Self) -> Result<(), Failure> {
        if let Some(pem) = &member.acme_root {
            self.set_default_acme_root(pem.clone());
        }

        for (key, value) in &member.options {
            let key = key.as_str();
            if RESERVED.contains(&key) || PER_HOST.contains(&key) || self.options.contains_key(key)
            {
                continue;
            }

            // Falling back to the default would expose a private listener on all interfaces.
            let ip = value.parse::<SocketAddr>().map(|address| address.ip());
            if ip.is_ok_and(|ip| !ip.is_unspecified() && !ip.is_loopback()) {
                return Err(Failure::usage(format!(
                    "a new node cannot inherit `{key} = {value:?}` from an existing node: the address is host-specific"
                ))
                .hint(format!("add one host at a time with `--set {key}=IP:PORT`")));
            }
            self.set_default(key, value);
        }
        Ok(())
    }

    /// Drops what `current` already has.
    pub(super) fn without(mut self, current: &Self) -> Self {
        self.options
            .retain(|key, value| current.options.get(key) != Some(&*value));
        if self.acme_root == current.acme_root && !self.options.contains_key("acme_root") {
            self.acme_root = None;
        }
        self
    }

    /// The options as lines of TOML.
    pub(super) fn lines(&self) -> Vec<String> {
        let options = self.options.iter();
        options
            .map(|(key, value)| format!("{key} = {}", serde_json::json!(value)))
            .collect()
    }
}

/// Parses the value of `--set`. The daemon validates the key and the value on the host.
pub(super) fn option(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = cli::pair(text)?;
    ensure!(
        key.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
        "must be KEY=VALUE, where KEY is a maelstrom.toml key such as `log_format`"
    );
    ensure!(
        !RESERVED.contains(&key.as_str()),
        "`{key}` can only be set in /etc/maelstrom/maelstrom.toml on the host"
    );
    Ok((key, value))
}

/// Parses the value of `--set` for all nodes at once.
pub(super) fn cluster_option(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = option(text)?;
    ensure!(
        !PER_HOST.contains(&key.as_str()),
        "`{key}` describes one host; set it with `maelctl node add ssh://USER@HOST --set KEY=VALUE`"
    );
    Ok((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(options: &[&str]) -> NodeConfig {
        NodeConfig::new(
            &options
                .iter()
                .map(|text| cli::pair(text).unwrap())
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn new_nodes_inherit_neither_tokens_nor_host_specific_options() {
        let member = config(&["https=[::]:443", "log=warn", "name=n1", "token=secret"]);
        let mut new = config(&["log=debug"]);
        new.inherit(&member).unwrap();
        assert_eq!(new, config(&["https=[::]:443", "log=debug"]));
    }

    #[test]
    fn host_specific_options_cannot_be_set_on_all_nodes() {
        assert!(cluster_option("log=debug").is_ok());
        assert!(cluster_option("name=n1").is_err() && cluster_option("token=secret").is_err());
    }

    #[test]
    fn a_private_listener_does_not_become_public_on_a_new_node() {
        let member = config(&["http=10.0.0.1:8008"]);
        assert!(config(&[]).inherit(&member).is_err());
        assert!(config(&["http=10.0.0.2:8008"]).inherit(&member).is_ok());
    }
}
