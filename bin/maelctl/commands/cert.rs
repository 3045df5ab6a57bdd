//! `maelctl cert`: the certificates for https. Never prints a private key.

use clap::Subcommand;
use maelstrom_admin::api::{CertificateSpec, CertificateView};

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::optional;
use crate::{input, names};

const PUT_EXAMPLES: &str = "\
Examples:
  maelctl cert put shop.example.com --cert fullchain.pem --key privkey.pem
  maelctl cert put '*.example.com' --cert wildcard.pem
";

const PUT_AFTER_HELP: &str = "\
    Nodes that run with --https obtain and renew certificates automatically. Uploaded certificates \
    are not renewed, but they trigger an alert two weeks before they expire.";

/// Maximum bytes read from a file. The node enforces the exact limit.
const INPUT_MAX: usize = 256 * 1024;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl cert ls\n  maelctl cert put shop.example.com --cert fullchain.pem --key privkey.pem\n",
    disable_help_subcommand = true
)]
pub(crate) enum CertCommand {
    /// Upload your own TLS certificate for a hostname
    Put(PutArgs),
    /// List certificates with their expiration date, next renewal attempt and last error
    #[command(before_help = "Examples:\n  maelctl cert ls\n  maelctl cert ls -o wide\n")]
    Ls,
    /// Remove certificates. If a route still uses the hostname, the cluster requests a new
    /// certificate
    #[command(before_help = "Examples:\n  maelctl cert rm shop.example.com\n")]
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
#[command(before_help = PUT_EXAMPLES, after_help = PUT_AFTER_HELP)]
pub(crate) struct PutArgs {
    /// Hostname, or a wildcard such as `*.example.com`
    #[arg(add = names::certificates())]
    name: String,
    /// PEM file that contains the certificate chain, or `-` for stdin
    #[arg(long, value_name = "FILE")]
    cert: String,
    /// PEM file that contains the private key, or `-` for stdin [default: the --cert file]
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Names of the certificates
    #[arg(required = true, value_name = "NAME", add = names::certificates())]
    names: Vec<String>,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(command: CertCommand, context: &Context) -> Result<(), Failure> {
    match command {
        CertCommand::Put(PutArgs { name, cert, key }) => {
            let read =
                |path: &str| input::read_text(path, INPUT_MAX).map(|text| str::to_owned(&text));
            let chain = read(&cert)?;
            let key = match key {
                Some(path) => read(&path)?,
                None => chain.clone(),
            };
            let response = context
                .client
                .put_certificate(&name, &CertificateSpec { chain, key })
                .await;
            context.put("certificate", response, false)
        }
        CertCommand::Ls => ls(context).await,
        CertCommand::Rm(RmArgs { names, confirm }) => {
            context.confirm_removal("certificate", &names, confirm.yes)?;
            let remove = async |name: &String| {
                let removed = context.client.delete_certificate(name).await?;
                context.show(&removed, name, format!("certificate {name} removed"))
            };
            context.each(&names, remove).await
        }
    }
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let list = context.client.certificates().await?;
    let until = |at: &Option<String>| optional(at.as_ref().map(|at| context.until(at)));
    let kind = |certificate: &CertificateView| if certificate.own { "own" } else { "acme" };
    let table = context
        .table(&list.items, |certificate| &certificate.name)
        .column("NAME", |certificate| &certificate.name)
        .column("KIND", kind)
        .column("STATE", |certificate| &certificate.state)
        .column("EXPIRES", |certificate| until(&certificate.expires_at))
        .column("NEXT RETRY", |certificate| until(&certificate.next_try_at))
        .wide("ISSUER", |certificate| {
            optional(certificate.issuer.as_ref())
        })
        .wide("NODE", |certificate| optional(certificate.node.as_ref()))
        .long("ERROR", 110, |certificate| {
            optional(certificate.error.as_ref())
        });
    let empty = "no certificates; nodes started with --https automatically request a certificate for each route's hostname";
    context.list(&list, &table, empty)
}
