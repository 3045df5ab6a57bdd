//! `maelctl cluster init`: sets up the first node and saves its context.

use std::path::PathBuf;

use maelstrom_admin::client::Target;

use super::config::{self, NodeConfig};
use super::host::Host;
use super::package::Package;
use super::plan::{Plan, PlanOptions};
use super::release::{self, OWN_VERSION};
use crate::cli;
use crate::config::{Contexts, DEFAULT};
use crate::context::Context;
use crate::exit::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cluster init ssh://admin@n1 --https\n",
    after_help = "Installs Docker if needed and Maelstrom, and saves the cluster as the current context. \
                  The host needs Debian 12, Ubuntu 24.04 or later, and the SSH user must be root or have \
                  passwordless sudo. The command is safe to repeat. Add more hosts with `maelctl node add`."
)]
pub(crate) struct Args {
    /// Host of the first node, as `ssh://USER@HOST`
    host: Target,
    /// Path or HTTPS URL of the Maelstrom .deb package [default: download the version of maelctl,
    /// from `$MAEL_RELEASE_URL` if that is set]
    #[arg(long, value_name = "FILE|URL")]
    package: Option<String>,
    /// Name of the context to save
    #[arg(long, default_value = "prod", value_parser = cli::name)]
    name: String,
    /// Serve HTTPS on port 443 with automatic certificates, and accept the certificate authority's
    /// terms of service
    #[arg(long)]
    https: bool,
    /// ACME directory URL of the certificate authority [default: Let's Encrypt]
    #[arg(long, value_name = "URL", requires = "https")]
    acme_ca: Option<String>,
    /// Local PEM file with the root certificate of a private ACME server
    #[arg(long, value_name = "FILE", requires = "acme_ca")]
    acme_root: Option<PathBuf>,
    /// Set a key of the node configuration (repeatable). With `runtime=process`, Docker is not installed
    #[arg(long, value_name = "KEY=VALUE", value_parser = config::option)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    options: PlanOptions,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let config = args.config()?;
    let host = Host::probe(&args.host).await?;
    check_context(&args.name, &host)?;

    let mut packages = Package::load(args.package.as_slice(), &host).await?;
    // Only `cluster upgrade` changes the package of a cluster that is in use.
    let package = if host.is_in_use() && host.version.is_some() {
        context.print_status(
            "note: Maelstrom is already installed; to change the version, run `maelctl cluster upgrade`",
        );
        None
    } else {
        if packages.is_empty() {
            release::download_missing(&mut packages, OWN_VERSION, [&host], context).await?;
        }
        Some(Package::select(&packages, &host)?)
    };

    let plan = Plan::new(&host, package, config);
    if !args.options.confirm(std::slice::from_ref(&plan), context)? {
        return Ok(());
    }

    let node = plan.apply(&args.options, context).await?;
    let mut all = Contexts::read()?;
    all.contexts
        .entry(args.name.clone())
        .or_insert_with(|| vec![args.host.to_string()]);
    all.current = Some(args.name.clone());
    all.write()?;

    super::report(&node, context)?;
    context.print_status(&format!(
        "the current context is now {}; add nodes with `maelctl node add ssh://USER@HOST`",
        args.name
    ));
    if std::env::var_os("MAEL_NODE").is_some() {
        context.print_status("warning: MAEL_NODE is set and overrides the current context");
    }
    Ok(())
}

impl Args {
    fn config(&self) -> Result<NodeConfig, Failure> {
        let mut config = NodeConfig::new(&self.set);
        if self.https {
            config.set_default("https", "[::]:443");
        }
        if let Some(url) = &self.acme_ca {
            config.set_default("acme_ca", url);
        }
        if let Some(path) = &self.acme_root {
            let pem = std::fs::read_to_string(path).map_err(|error| {
                Failure::usage(format!("cannot read {}: {error}", path.display()))
            })?;
            if pem.contains("PRIVATE KEY") {
                return Err(Failure::usage(
                    "the --acme-root file contains a private key; pass only the certificate",
                ));
            }
            config.set_default_acme_root(pem);
        }
        Ok(config)
    }
}

/// Refuses to take over the host or the context of another cluster.
fn check_context(name: &str, host: &Host) -> Result<(), Failure> {
    if name == DEFAULT {
        return Err(Failure::usage(
            "the context name `default` is reserved; choose another --name",
        ));
    }
    let target = host.target.to_string();
    match Contexts::read()?.contexts.get(name) {
        Some(saved) if saved.contains(&target) && (saved.len() == 1 || host.is_in_use()) => Ok(()),
        Some(_) => Err(Failure::new(Exit::Conflict, format!("context {name} already refers to another cluster")).hint(format!(
            "to add a node to the existing cluster, run `maelctl node add`. For a new cluster, choose another --name or run `maelctl context rm {name}`"
        ))),
        None if host.is_in_use() => Err(Failure::new(Exit::Conflict, format!("{target} already belongs to a cluster"))
            .hint(format!("to manage the existing cluster, run `maelctl context add {name} {target}`"))),
        None => Ok(()),
    }
}
