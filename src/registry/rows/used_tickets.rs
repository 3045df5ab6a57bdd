//! Join token validation, and registry rows for redeemed single-use tokens.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register};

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
    type Stored = Wall;

    fn read(_: &u64, register: &Register) -> Option<Wall> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, id: u64, expires: Option<Wall>) {
        super::set(&mut definitions.used_tickets.0, id, expires);
    }
}

/// Redeems a signed ticket. Fails with [`EditError::Rejected`] if it is no longer valid.
pub fn redeem(id: u64, validity: Range<Wall>, is_single_use: bool) -> Edit {
    Edit::new(move |definitions, now| {
        let used = &definitions.used_tickets.0;
        let problem = if validity.end <= now {
            format!("the join token expired at {}", validity.end)
        } else if validity.start < definitions.nodes.last_removal() {
            "the join token was revoked because a node was removed after the token was issued"
                .to_owned()
        } else if used.contains_key(&id) {
            "the single-use join token has already been used".to_owned()
        } else {
            let expired = used
                .iter()
                .filter(|(_, expires)| expires.after(RETENTION) < now)
                .map(|(id, _)| UsedTicketRows::write(id, None));
            let new =
                is_single_use.then(|| UsedTicketRows::write(&id, Some(json_row(&validity.end))));
            return Ok(EditOutcome::of(
                expired.chain(new).collect::<Result<Vec<_>, _>>()?,
            ));
        };
        Err(EditError::Rejected(problem))
    })
}
