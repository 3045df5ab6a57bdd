//! Join token validation, and registry rows for redeemed single-use tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register};
use maelstrom_transport::join::JoinTicket;

use super::{Definitions, Rows, json_row};
use crate::edit::{Edit, EditError, EditOutcome};

/// Row retention after token expiry, to tolerate clock skew.
const RETENTION: Duration = Duration::from_hours(48);

/// Expiry times of redeemed tokens, by ticket ID.
#[derive(Debug, Default)]
pub struct UsedTicketRows(BTreeMap<u64, Wall>);

impl Rows for UsedTicketRows {
    const KIND: Kind = Kind(24);
    type Name = u64;
    type Value = Wall;

    fn read(_: &u64, register: &Register) -> Option<Wall> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, id: u64, expires: Option<Wall>) {
        super::set(&mut definitions.used_tickets.0, id, expires);
    }
}

/// Redeems a signed ticket. Fails with [`EditError::Rejected`] if it is no longer valid.
pub fn redeem(ticket: JoinTicket) -> Edit {
    Edit::new(move |definitions, now| {
        let used = &definitions.used_tickets.0;
        let problem = if ticket.expires <= now {
            format!("the join token expired at {}", ticket.expires)
        } else if ticket.issued < definitions.nodes.last_removal() {
            "the join token was revoked because a node was removed after the token was issued"
                .to_owned()
        } else if used.contains_key(&ticket.id) {
            "the single-use join token has already been used".to_owned()
        } else {
            let expired = used
                .iter()
                .filter(|(_, expires)| expires.after(RETENTION) < now);
            let expired = expired.map(|(id, _)| UsedTicketRows::write(id, None));
            let new = ticket
                .is_single_use
                .then(|| UsedTicketRows::write(&ticket.id, Some(json_row(&ticket.expires))));
            return Ok(EditOutcome::of(
                expired.chain(new).collect::<Result<Vec<_>, _>>()?,
            ));
        };
        Err(EditError::Rejected(problem))
    })
}
