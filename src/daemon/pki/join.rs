//! Exchanges join tokens for the cluster secret.

use tokio_util::sync::CancellationToken;

use crate::base::id::NodeName;
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::daemon::config::Config;
use crate::daemon::context::audit::AuditedWriter;
use crate::model::event_kind::EventKind;
use crate::observe::events::Subject;
use crate::registry::edit::EditError;
use crate::registry::rows::used_tickets;
use crate::transport::Transport;
use crate::transport::join::{JoinError, JoinRequest, OUTDATED};
use crate::transport::token::Secret;

pub(crate) fn start(config: &Config, services: &Services, stop: CancellationToken) {
    let transport = services.cluster.transport.clone();
    let serve = serve(transport, services.audited_writer(), config.name.clone());
    telemetry::spawn_critical("joins", stop.run_until_cancelled_owned(serve));
}

async fn serve(transport: Transport, writer: AuditedWriter, name: NodeName) {
    while let Some(JoinRequest {
        ticket,
        from,
        reply,
    }) = transport.accept_join().await
    {
        let secret =
            Secret::from_bytes(writer.catalog.cluster_key.keyring.borrow().newest().secret);
        let response = if ticket.is_signed(&secret) {
            writer
                .edit(used_tickets::redeem(ticket))
                .await
                .map(|_| secret)
        } else {
            Err(EditError::Rejected(OUTDATED.to_owned()))
        };
        let response = match response {
            Ok(secret) => {
                let text = format!("the host at {} used a join token", from.ip());
                writer.event_log.note(
                    EventKind::Action,
                    Subject::Node(name.to_string()),
                    None,
                    &text,
                );
                Ok(secret)
            }
            Err(EditError::Rejected(reason)) => Err(JoinError::Rejected(reason)),
            // Send no reply on other errors. The joining node retries, possibly with another peer.
            Err(_) => continue,
        };
        let _ = reply.send(response);
    }
}
