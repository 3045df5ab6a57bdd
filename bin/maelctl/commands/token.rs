//! `maelctl token`: manages tokens for remote access to the admin API.

use std::time::Duration;

use clap::Subcommand;
use maelstrom_admin::api::{ApiToken, Role, TokenSpec};

use crate::cli::{self, Confirmation};
use crate::context::Context;
use crate::exit::Failure;

const CREATE_EXAMPLES: &str = "\
Examples:
  maelctl token create ci --role deploy --only shop --for 90d
  MAEL_TOKEN=... maelctl comp set shop --image shop:8 --wait
  maelctl token create ann --role admin --for 365d
";

const CREATE_AFTER_HELP: &str = "\
    The token is displayed only once. An API token contains the addresses of the nodes that expose \
    the admin API with `maelstromd serve --api`, so a client needs no other configuration.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl token create ci --role deploy --only shop\n  maelctl token rm ci\n",
    disable_help_subcommand = true
)]
pub(crate) enum Token {
    /// Create an API token
    #[command(before_help = CREATE_EXAMPLES, after_help = CREATE_AFTER_HELP)]
    Create {
        /// Name of the token, which identifies its user in the audit log
        #[arg(value_parser = cli::name)]
        name: String,
        /// Role of the token: `view` has read-only access without secrets, `deploy` can also change
        /// and run projects without host privileges, `certificates` can only upload certificates,
        /// and `admin` has full access
        #[arg(long, value_parser = role)]
        role: Role,
        /// Restrict the token to these projects, or components outside any project. A trailing `*`
        /// is a wildcard. The `certificates` role takes exact certificate names
        #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
        only: Vec<String>,
        /// Let a `deploy` token use host privileges, such as bind mounts. This makes it equivalent
        /// to root on every node
        #[arg(long)]
        privileged: bool,
        /// Lifetime of the token
        #[arg(long = "for", value_name = "DURATION", default_value = "90d", value_parser = cli::duration)]
        life: Duration,
        /// Node address to embed in the token, for clients that connect through NAT or a load
        /// balancer
        #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',')]
        addresses: Vec<String>,
    },
    /// List API tokens
    #[command(before_help = "Examples:\n  maelctl token ls\n")]
    Ls,
    /// Revoke API tokens and disconnect their clients. If a revoked token was used to create other
    /// API tokens, those tokens are revoked too
    #[command(before_help = "Examples:\n  maelctl token rm ann\n")]
    Rm {
        /// Names of the tokens
        #[arg(required = true, value_name = "NAME", value_parser = cli::name)]
        names: Vec<String>,
        #[command(flatten)]
        confirm: Confirmation,
    },
}

fn role(text: &str) -> Result<Role, &'static str> {
    serde_json::from_value(text.into())
        .map_err(|_| "must be `view`, `deploy`, `certificates` or `admin`")
}

pub(crate) async fn run(command: Token, context: &Context) -> Result<(), Failure> {
    match command {
        Token::Create {
            name,
            role,
            only,
            privileged,
            life,
            addresses,
        } => {
            let valid_ms = u64::try_from(life.as_millis()).unwrap_or(u64::MAX);
            let spec = TokenSpec {
                role,
                only,
                privileged,
                valid_ms,
                addresses,
            };
            create(&name, &spec, context).await
        }
        Token::Ls => list(context).await,
        Token::Rm { names, confirm } => {
            context.confirm_removal("token", &names, confirm.yes)?;
            context
                .each(&names, async |name| revoke(name, context).await)
                .await
        }
    }
}

async fn create(name: &str, spec: &TokenSpec, context: &Context) -> Result<(), Failure> {
    let view = context.client.create_token(name, spec).await?;
    let token = view.token.clone().unwrap_or_default();
    if token.parse::<ApiToken>()?.addresses.is_empty() {
        context.print_status(
            "warning: the token contains no node address, because no node exposes the \
             admin API. Start a node with `--api '[::]:8374'`, then recreate the token or \
             pass `--node ADDRESS` when you use it",
        );
    }

    context.print_status(&format!(
        "token {name} is valid until {} and will not be shown again; to use the token, set the MAEL_TOKEN environment variable",
        view.expires_at
    ));
    context.show(&view, name, token)
}

async fn list(context: &Context) -> Result<(), Failure> {
    let list = context.client.tokens().await?;
    let table = context
        .table(&list.items, |entry| &entry.name)
        .column("NAME", |entry| &entry.name)
        .column("ROLE", |entry| {
            let suffix = if entry.privileged {
                " (privileged)"
            } else {
                ""
            };
            format!("{}{suffix}", entry.role)
        })
        .column("ONLY", |entry| entry.only.join(","))
        .column("EXPIRES", |entry| {
            if entry.expired {
                "expired".to_owned()
            } else {
                context.until(&entry.expires_at)
            }
        })
        .column("AGE", |entry| context.ago(&entry.created_at))
        .column("CREATED BY", |entry| &entry.created_by);
    context.list(&list, &table, "no tokens")
}

async fn revoke(name: &str, context: &Context) -> Result<(), Failure> {
    let view = context.client.revoke_token(name).await?;

    let mut text = format!("token {name} revoked");
    for other in view.iter().flat_map(|it| &it.also_revoked) {
        text += &format!("\ntoken {other} revoked: it was created with token {name}");
    }
    context.show(&view, name, text)?;

    if view.is_none_or(|it| it.role == Role::Admin) {
        context.print_status(
            "note: the holder of this admin token may have copied the cluster \
            key or created join tokens, which still grant access; \
            run `maelctl cluster rotate` to invalidate both",
        );
    }
    Ok(())
}
