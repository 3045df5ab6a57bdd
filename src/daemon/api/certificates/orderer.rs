//! Carries out what `certificates` decides, while this node is the orderer; and changes the keys of session tickets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ring::rand::SystemRandom;

use super::acme;
use crate::base::clock::Clock;
use crate::base::time::Backoff;
use crate::daemon::api::ApiContext;
use crate::daemon::config::Acme;
use crate::pki::certificates::{self, Fault, Outcome, Step, TICKET_PERIOD};
use crate::registry::edit::EditError;
use crate::registry::rows::certificates::{is_exposed, save};
use crate::registry::rows::tls_keys::{TicketKeys, TlsKey as _};

/// The longest pause between two looks at the records.
const TURN: Duration = Duration::from_secs(1);

/// For one step with all its calls. The order outlasts it.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// After a result that could not be saved: the record does not know of the attempt, so it plans no pause.
const UNSAVED: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(1800));

/// Never returns. Without a certificate authority it only looks after the tickets.
pub(in crate::daemon::api) async fn run(context: Arc<ApiContext>, authority: Option<Acme>) {
    let mut changes = context.catalog.changes();
    changes.mark_changed();
    let (mut wanted, mut unsaved) = (BTreeSet::new(), 0);
    loop {
        if changes.borrow_and_update().has_changed() {
            wanted = context.catalog.read().wanted_certificates();
        }
        // A node that has just started or stood still does not know what the others have done.
        let is_informed = context.view.current_since(context.clock.now()).is_some();
        let orderer = context.orderer();
        // Where nobody orders, each node may change the tickets; the last one wins.
        let result = if is_informed && orderer.is_none_or(|node| node == context.node) {
            turn(&context, authority.as_ref(), &wanted).await
        } else {
            Ok(false)
        };
        match result {
            Ok(true) | Err(EditError::Overtaken) => unsaved = 0,
            Ok(false) => tokio::time::sleep(TURN).await,
            Err(error) => {
                tracing::warn!(%error, "cannot save a certificate or a key");
                unsaved += 1;
                tokio::time::sleep(UNSAVED.pause(unsaved, fastrand::u64(..))).await;
            }
        }
    }
}

/// Returns whether there was a step to take.
async fn turn(
    context: &ApiContext,
    authority: Option<&Acme>,
    wanted: &BTreeSet<String>,
) -> Result<bool, EditError> {
    change_tickets(context).await?;
    let next = {
        let records = &context.catalog.read().certificates.0;
        let (key, now) = (&context.catalog.cluster_key, Clock::wall());
        let next = certificates::next(wanted, records, now).or_else(|| {
            let mut used = records.iter().filter(|(name, _)| wanted.contains(*name));
            let (name, _) =
                used.find(|(name, one)| is_exposed(key, name, one) && one.may_replace(now))?;
            Some((name.clone(), Step::Order))
        });
        next.map(|(name, step)| (records.get(&name).cloned(), name, step))
    };
    let (Some((before, name, step)), Some(authority)) = (next, authority) else {
        return Ok(false);
    };
    let work = async {
        match &step {
            Step::Order => acme::order(context, authority, &name).await,
            Step::Complete(order) => acme::complete(context, authority, &name, order).await,
            Step::Abandon => Ok(Outcome::Abandoned),
        }
    };
    let outcome = match tokio::time::timeout(STEP_TIMEOUT, work).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(failed)) => Outcome::Failed(failed.fault, failed.reason),
        Err(_) => Outcome::Failed(
            Fault::Passing,
            format!("the CA did not finish within {STEP_TIMEOUT:?}"),
        ),
    };
    let after =
        (before.clone().unwrap_or_default()).after(outcome, Clock::wall(), fastrand::u64(..));
    context
        .try_edit(save(name, before, after))
        .await
        .map(|_| true)
}

async fn change_tickets(context: &ApiContext) -> Result<(), EditError> {
    let (now, old) = (Clock::wall(), TicketKeys::load(&context.catalog));
    if old
        .as_ref()
        .is_some_and(|old| now.since(old.changed).max(old.changed.since(now)) < TICKET_PERIOD)
    {
        return Ok(());
    }
    let random = || {
        let key =
            ring::rand::generate(&SystemRandom::new()).map(ring::rand::Random::<[u8; 32]>::expose);
        key.map_err(|_| EditError::Refused("the system returned no random bytes".to_owned()))
    };
    let keys = match old.map(|old| old.keys) {
        Some([current, _, next]) => [next, current, random()?],
        None => [random()?, random()?, random()?],
    };
    let edit = TicketKeys { keys, changed: now }.put(&context.catalog);
    context.try_edit(edit).await.map(drop)
}
