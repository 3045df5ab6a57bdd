//! Exchanges join tokens for the cluster secret.

use std::sync::Arc;

use maelstrom_model::event_kind::EventKind;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::used_tickets;
use maelstrom_transport::join::{JoinError, JoinRequest, OUTDATED};
use maelstrom_transport::token::Secret;

use crate::context::Context;

pub(crate) async fn serve(context: Arc<Context>) {
    while let Some(JoinRequest {
        ticket,
        from,
        reply,
    }) = context.cluster.transport.accept_join().await
    {
        let secret =
            Secret::from_bytes(context.catalog.cluster_key.keyring.borrow().newest().secret);
        let response = if ticket.is_signed(&secret) {
            context
                .audited_edit(used_tickets::redeem(
                    ticket.id,
                    ticket.issued..ticket.expires,
                    ticket.is_single_use,
                ))
                .await
                .map(|_| secret)
        } else {
            Err(EditError::Rejected(OUTDATED.to_owned()))
        };

        let response = match response {
            Ok(secret) => {
                let text = format!("the host at {} used a join token", from.ip());
                context.note_node_event(EventKind::Action, &text);
                Ok(secret)
            }
            Err(EditError::Rejected(reason)) => Err(JoinError::Rejected(reason)),
            // Send no reply on other errors. The joining node retries, possibly with another peer.
            Err(_) => continue,
        };
        let _ = reply.send(response);
    }
}
