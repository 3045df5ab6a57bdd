//! The options and value parsers that commands share. The flags of a command are in its own file.

use anyhow::bail;
use clap::Args;
use maelstrom_admin::api::VersionPrecondition;
use maelstrom_admin::client::Target;
use maelstrom_base::id::{NameError, check_name};
pub(crate) use maelstrom_model::units::parse_duration as duration;

use crate::config::ClientConfig;
use crate::exit::Failure;
use crate::output::Format;

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Node to connect to: `ssh://USER@HOST`, `https://HOST:PORT`, `http://HOST:PORT` or
    /// `unix:/PATH`. Given a comma-separated list, maelctl uses the first reachable node
    /// [default: the nodes of the current context]
    #[arg(
        long,
        global = true,
        env = "MAEL_NODE",
        value_name = "URL",
        value_delimiter = ','
    )]
    pub(crate) node: Vec<Target>,
    /// Context to use for this command; overrides --node and the current context
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Project whose services the names refer to [default: `name` in the Compose file, otherwise the
    /// directory name]
    #[arg(short = 'p', long, global = true, value_name = "NAME", value_parser = name)]
    pub(crate) project_name: Option<String>,
    /// API token from `maelctl token create`. Prefer the environment variable, because other local
    /// users can see command-line arguments
    #[arg(long, global = true, env = "MAEL_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Output format. Use `json` or `yaml` in scripts, because table layouts can change between
    /// versions
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value_t
    )]
    pub(crate) output: Format,
    /// Omit the header row from tables
    #[arg(long, global = true)]
    pub(crate) no_headers: bool,
    /// Disable colored output (also disabled if NO_COLOR is set or stdout is not a terminal)
    #[arg(long, global = true)]
    pub(crate) no_color: bool,
}

impl GlobalOptions {
    /// Resolves the target nodes and API token.
    pub(crate) fn access(&self) -> Result<ClientConfig, Failure> {
        ClientConfig::choose(self.context.as_deref(), &self.node, self.token.as_deref())
    }
}

/// The version that a put is based on.
#[derive(Debug, Args)]
pub(crate) struct Precondition {
    /// Update the resource only if its current version is VERSION (optimistic locking, like
    /// resourceVersion in Kubernetes), and otherwise fail with exit code 6
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
    if_version: Option<String>,
    /// Only create a new resource, like `kubectl create`. If the resource already exists, the
    /// command changes nothing and fails with exit code 6
    #[arg(long)]
    if_absent: bool,
}

impl Precondition {
    pub(crate) fn expect(&self) -> VersionPrecondition {
        match &self.if_version {
            Some(version) => VersionPrecondition::Version(version.clone()),
            None if self.if_absent => VersionPrecondition::Absent,
            None => VersionPrecondition::Any,
        }
    }
}

/// The version that a removal is based on.
#[derive(Debug, Args)]
pub(crate) struct RmPrecondition {
    /// Remove the resource only if its current version is VERSION, and otherwise fail with exit
    /// code 6. With this flag, you can remove only one resource at a time
    #[arg(long, value_name = "VERSION")]
    if_version: Option<String>,
}

impl RmPrecondition {
    pub(crate) fn expect<N>(&self, names: &[N]) -> Result<VersionPrecondition, Failure> {
        match &self.if_version {
            None => Ok(VersionPrecondition::Any),
            Some(version) if names.len() == 1 => Ok(VersionPrecondition::Version(version.clone())),
            Some(_) => Err(Failure::usage(
                "--if-version requires exactly one resource name",
            )),
        }
    }
}

/// The flag of every command that asks for confirmation.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirmation {
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Value parser that validates a resource name on the client side.
pub(crate) fn name(text: &str) -> Result<String, NameError> {
    check_name(text).map(|()| text.to_owned())
}

/// Splits `NAME=VALUE`.
pub(crate) fn pair(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => bail!("must be in the format NAME=VALUE"),
    }
}

/// Splits `NAME: VALUE`.
pub(crate) fn header(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once(':') {
        Some((name, value)) if !name.trim().is_empty() => {
            Ok((name.trim().to_owned(), value.trim().to_owned()))
        }
        _ => bail!("must be in the format 'NAME: VALUE'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_and_headers_split_at_first_separator() {
        assert_eq!(pair("A=b=c").ok(), Some(("A".to_owned(), "b=c".to_owned())));
        assert!(pair("A").is_err() && pair("=a").is_err());
        assert_eq!(
            header("x: a:b").ok(),
            Some(("x".to_owned(), "a:b".to_owned()))
        );
        assert!(header("x").is_err());
    }
}
