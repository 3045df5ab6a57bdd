//! Per-user configuration file of named cluster contexts.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use maelstrom_admin::api::ApiToken;
use maelstrom_admin::client::Target;
use maelstrom_model::text::Text;
use maelstrom_sys::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};

/// The built-in context, which targets the local node.
pub(crate) const DEFAULT: &str = "default";

/// Local endpoints: the packaged service's socket, a manually started node's socket and the demo
/// port.
pub(crate) fn local_nodes() -> Vec<String> {
    let data_dir =
        std::env::var_os("MAEL_DATA_DIR").map_or_else(maelstrom_admin::default_dir, PathBuf::from);
    let own = std::path::absolute(data_dir.join("maelstrom.sock"))
        .ok()
        .map(|path| format!("unix:{}", path.display()));
    let package = "unix:/run/maelstrom/maelstrom.sock".to_owned();
    [package]
        .into_iter()
        .chain(own)
        .chain(["http://127.0.0.1:8374".to_owned()])
        .collect()
}

/// Target nodes and API token for a command.
pub(crate) struct ClientConfig {
    pub(crate) nodes: Vec<Target>,
    pub(crate) token: Option<String>,
    /// The name of the context that the nodes come from.
    pub(crate) context: Option<String>,
}

impl ClientConfig {
    /// Resolves the targets in order of precedence: explicit context, explicit nodes, addresses in
    /// the token, current context.
    pub(crate) fn choose(
        context: Option<&str>,
        nodes: &[Target],
        token: Option<&str>,
    ) -> Result<Self, Failure> {
        // Treat an empty token as absent: CI systems expand an unset secret to an empty string.
        let token = token.filter(|token| !token.is_empty()).map(str::to_owned);
        let mut nodes = nodes.to_vec();
        if let Some(token) = &token
            && nodes.is_empty()
        {
            let addresses = token.parse::<ApiToken>()?.addresses.into_iter();
            nodes.extend(addresses.filter_map(|address| format!("https://{address}").parse().ok()));
        }

        if context.is_none() && !nodes.is_empty() {
            return Ok(Self {
                nodes,
                token,
                context: None,
            });
        }

        let all = Contexts::read()?;
        let name = context.or(all.current.as_deref()).unwrap_or(DEFAULT);
        Ok(Self {
            nodes: all.nodes(context)?,
            token: token.or_else(|| all.tokens.get(name).cloned()),
            context: Some(name.to_owned()),
        })
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// The current context; `None` means [`DEFAULT`].
    pub(crate) current: Option<String>,
    /// Node URLs by context, in failover order.
    pub(crate) contexts: BTreeMap<String, Vec<String>>,
    /// API tokens by context. The file is readable only by its owner.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tokens: BTreeMap<String, String>,
}

/// Returns Maelstrom's subdirectory of the directory in the given XDG environment variable, or of
/// the fallback under `$HOME` if the variable is unset.
pub(crate) fn xdg_dir(variable: &str, fallback: &str) -> Option<PathBuf> {
    let set = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    Some(
        set(variable)
            .or_else(|| Some(set("HOME")?.join(fallback)))?
            .join("maelstrom"),
    )
}

fn file() -> Option<PathBuf> {
    Some(xdg_dir("XDG_CONFIG_HOME", ".config")?.join("contexts.json"))
}

impl Contexts {
    pub(crate) fn read() -> Result<Self, Failure> {
        let Some(path) = file() else {
            return Ok(Self::default());
        };

        let failed = |error: String| {
            Failure::other(format!(
                "cannot read {}: {error}; repair or delete the file, or pass `--node`",
                path.display()
            ))
        };
        match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_str(&Text::decode(&bytes))
                .map_err(|error| failed(error.to_string())),
            // Treat a file in an inaccessible directory as missing: after `su` or `sudo -E`, HOME
            // may belong to another user.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
                    || !path.exists() =>
            {
                Ok(Self::default())
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }

    pub(crate) fn write(&self) -> Result<(), Failure> {
        let path = file().ok_or_else(|| {
            Failure::other("cannot save the context: the HOME environment variable is not set")
        })?;

        let written = path.parent().map_or(Ok(()), |dir| {
            std::fs::create_dir_all(dir)?;
            let text = format!("{:#}\n", serde_json::json!(self));
            atomic_file::write(&path, text.as_bytes(), Durability::Synced)
        });
        written.map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
    }

    /// The nodes of the named context, or of the current one by default.
    pub(crate) fn nodes(&self, name: Option<&str>) -> Result<Vec<Target>, Failure> {
        let name = name.or(self.current.as_deref()).unwrap_or(DEFAULT);
        let texts = match self.contexts.get(name) {
            Some(nodes) => nodes.clone(),
            None if name == DEFAULT => local_nodes(),
            None => {
                let missing =
                    Failure::new(Exit::NotFound, format!("context {name} does not exist"));
                return Err(missing.hint("list the contexts with `maelctl context ls`"));
            }
        };

        let invalid = |error| Failure::other(format!("context {name}: {error}"));
        texts
            .into_iter()
            .map(|text| text.parse().map_err(invalid))
            .collect()
    }
}
