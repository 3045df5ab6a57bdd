//! `maelctl port-forward`: forwards a local port to a component, like `kubectl port-forward`.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;

use anyhow::Context as _;
use maelstrom_admin::client::{Client, ClientError};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

const EXAMPLES: &str = "\
Examples:
  maelctl port-forward db 5432
  maelctl port-forward db 15432:5432
  maelctl port-forward web :8080
";

const AFTER_HELP: &str = "\
    maelctl listens on 127.0.0.1 until you press Ctrl-C. If the component has scaled to zero, a \
    new connection starts an instance.";

/// Maximum concurrent connections; the rest wait in the listen backlog. A node allows 48
/// long-running requests, so this leaves some for other commands.
const CONNECTIONS_MAX: usize = 40;

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Name of the component
    #[arg(value_parser = targets::name, add = names::components())]
    name: String,
    /// Component port, optionally preceded by a different local port. Use :PORT to pick a free
    /// local port
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: (u16, NonZeroU16),
}

fn ports(text: &str) -> anyhow::Result<(u16, NonZeroU16)> {
    let (local, port) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { "0" } else { local };
    let ports = local.parse().ok().zip(port.parse().ok());
    ports.context("must be PORT, LOCAL:PORT or :PORT, with ports from 1 to 65535")
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.name], context).await?;
    let name = args.name;
    let (local, port) = args.ports;
    // Fail early on an unknown component.
    context.client.component(&name).await?;

    let failed = |error| {
        let message = format!("cannot listen on 127.0.0.1:{local}: {error}");
        let hint = format!("to use any free port, run `maelctl port-forward {name} :{port}`");
        Failure::other(message).hint(hint)
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local))
        .await
        .map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    context.print(format!("forwarding {address} to {name}:{port}"))?;

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let (stream, _) = accepted.map_err(failed)?;
                connections.spawn(forward(context.client.clone(), name.clone(), port, stream));
            }
            Some(ended) = connections.join_next() => {
                if let Ok(Err(error)) = ended {
                    context.print_status(&format!("connection failed: {}", Failure::from(error).message));
                }
            }
        }
    }
}

async fn forward(
    client: Client,
    name: String,
    port: NonZeroU16,
    mut stream: TcpStream,
) -> Result<(), ClientError> {
    let mut node = client.connect_to(&name, Some(port)).await?;
    let _ = stream.set_nodelay(true);
    // A reset by either side is not an error.
    let _ = tokio::io::copy_bidirectional(&mut stream, &mut node).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_use_kubectl_syntax() {
        let read = |text| ports(text).ok().map(|(local, port)| (local, port.get()));
        assert_eq!(read("5432"), Some((5432, 5432)));
        assert_eq!(read("1:2"), Some((1, 2)));
        assert_eq!(read(":2"), Some((0, 2)));
        for wrong in ["", "0", "1:", "1:2:3", "65536", "db"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
