//! Delivers alerts as `observe::alerts` decides.
//!
//! Only an alert's leader sends, but every node runs a notifier, so that a problem that comes and goes
//! during a failover is still reported.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use jiff::Timestamp;
use maelstrom_admin::api::ProblemView;
use maelstrom_base::id::{AlertName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Now, Wall};
use maelstrom_catalog::Catalog;
use maelstrom_crdt::{Row, Version};
use maelstrom_io::telemetry;
use maelstrom_model::alert::{Alert, ProblemKind};
use maelstrom_node::ClusterView;
use maelstrom_observe::alerts::{NotificationError, Notifier, Problem};
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::alerts::AlertRows;
use maelstrom_registry::rows::{Rows as _, notification_logs};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Monitor;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

pub(crate) mod receiver;

use receiver::Receiver;

/// Reconciliation interval. Also bounds how long a delivery goes unrecorded, during which a crash
/// causes a duplicate notification.
const INTERVAL: Duration = Duration::from_millis(250);

/// Time for which the notifiers are shown a failed rollout, which is over as soon as it is known.
/// Covers the replication of its event.
const EVENT_DURATION: Duration = Duration::from_secs(60);

/// The node that sends an alert.
pub(crate) fn leader(view: &ClusterView, name: &AlertName, now: Now) -> Option<NodeId> {
    let key = Key::controller(AlertController::NAME, name.as_str());
    view.election_view(AlertController::is_eligible, now)
        .leader(&key)
}

/// The decrypted contents of an alert row. Does not implement `Debug`, as the URL is secret.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlertDefinition {
    pub(crate) url: String,
    pub(crate) alert: Alert,
}

impl AlertDefinition {
    pub(crate) fn decrypt(
        catalog: &Catalog,
        name: &AlertName,
        row: &Row,
    ) -> Result<Self, BoxError> {
        let plain = catalog.cluster_key.decrypt(&AlertRows::key(name)?, row)?;
        // Discard the parser's error, which could quote the secret URL.
        let problem =
            "was written by another version of Maelstrom; if that is newer, upgrade this node";
        serde_json::from_slice(&plain).map_err(|_| problem.into())
    }
}

/// The state of one version of an alert.
pub(crate) struct AlertState {
    version: Version,
    notifier: Notifier,
    receiver: Arc<Receiver>,
    /// In-flight operations: at most one save and one send. Spawned as tasks, so a hung disk or
    /// receiver blocks nothing else.
    in_flight: FuturesUnordered<AbortOnDropHandle<DeliveryOutcome>>,
}

enum DeliveryOutcome {
    Saved(Result<(), EditError>),
    Sent(Result<(), NotificationError>),
}

impl AlertState {
    fn spawn(&self, work: impl Future<Output = DeliveryOutcome> + Send + 'static) {
        self.in_flight
            .push(AbortOnDropHandle::new(telemetry::spawn("alert", work)));
    }

    fn handle_completion(&mut self, completion: DeliveryOutcome, now: Now) -> Result<(), BoxError> {
        match completion {
            DeliveryOutcome::Saved(result) => {
                self.notifier.handle_saved(result.is_ok(), now.mono);
                match result {
                    Ok(()) | Err(EditError::Conflict) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            }
            DeliveryOutcome::Sent(result) => {
                self.notifier.handle_sent(result.clone(), now);
                result
                    .map_err(|failed| format!("cannot deliver an alert: {}", failed.reason).into())
            }
        }
    }
}

pub(crate) struct AlertController {
    context: Arc<Context>,
    changes: watch::Receiver<u64>,
    problems: watch::Receiver<Arc<Vec<ProblemView>>>,
}

impl AlertController {
    pub(crate) fn new(monitor: &Monitor) -> Self {
        Self {
            context: Arc::clone(&monitor.context),
            changes: monitor.context.catalog.changes(),
            problems: monitor.problems.subscribe(),
        }
    }
}

impl Controller for AlertController {
    const NAME: &str = "alerts";
    type Key = AlertName;
    type State = Option<AlertState>;

    fn keys(&mut self) -> BTreeSet<AlertName> {
        self.changes.mark_unchanged();
        self.context
            .catalog
            .read()
            .alerts
            .0
            .keys()
            .cloned()
            .collect()
    }

    fn scope(&self, _: &AlertName) -> Scope {
        Scope::EveryNode
    }

    async fn reconcile(
        &mut self,
        name: &AlertName,
        slot: &mut Self::State,
    ) -> Result<(), BoxError> {
        let context = &self.context;
        // Wait for a current cluster view: a restarted node that reaches no peer elects itself, but
        // its registry may be stale.
        if context.view.current_since(context.clock.now()).is_none() {
            return Ok(());
        }
        let Some(entry) = context.catalog.read().alerts.0.get(name).cloned() else {
            return Ok(());
        };

        let state = match slot.take().filter(|state| state.version == entry.version) {
            Some(state) => slot.insert(state),
            None => {
                let AlertDefinition { url, alert } =
                    AlertDefinition::decrypt(&context.catalog, name, &entry.value)?;
                slot.insert(AlertState {
                    version: entry.version,
                    receiver: Arc::new(Receiver::new(&url, alert.format)?),
                    notifier: Notifier::new(alert, Rng::from_seed(fastrand::u64(..))),
                    in_flight: FuturesUnordered::new(),
                })
            }
        };

        let now = context.clock.now();
        let result = match state.in_flight.next().now_or_never().flatten() {
            Some(Ok(completion)) => state.handle_completion(completion, now),
            Some(Err(panic)) => {
                // Reset the alert's state, or the notifier would wait forever for the panicked
                // task's result.
                *slot = None;
                return Err(panic.into());
            }
            None => Ok(()),
        };

        let all = Arc::clone(&self.problems.borrow());
        let is_cause_sent = |view: &ProblemView| {
            let cause = view.cause.as_ref().and_then(|cause| cause.kind.known());
            cause.is_some_and(|kind| state.notifier.covers(kind))
        };
        // Oldest first, so that a component's latest failed rollout wins.
        let open = all.iter().rev().filter(|view| {
            if view.kind.known().is_some_and(ProblemKind::is_event) {
                now.wall.since(Wall(view.since)) < EVENT_DURATION
            } else {
                view.until.is_none() && !view.planned && !is_cause_sent(view)
            }
        });
        let open = open.filter_map(problem).collect();

        let stored = context.catalog.read().notification_logs.of(name);
        let is_leader = leader(&context.view, name, now) == Some(context.view.me());
        state.notifier.handle_tick(open, stored, is_leader, now);

        if let Some(save) = state.notifier.poll_save(now.mono) {
            let context = Arc::clone(context);
            let edit = notification_logs::save(name.clone(), save);
            state.spawn(async move {
                DeliveryOutcome::Saved(context.audited_edit(edit).await.map(drop))
            });
        }
        if let Some(message) = state.notifier.poll_send(now.mono) {
            let receiver = Arc::clone(&state.receiver);
            let name = name.clone();
            state.spawn(async move { DeliveryOutcome::Sent(receiver.send(&name, &message).await) });
        }
        result
    }

    async fn wait(&mut self) {
        if self.context.catalog.read().alerts.0.is_empty() {
            let _ = self.changes.changed().await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What a receiver learns about a problem. It is a third party, so `view.output` is not for it.
fn problem(view: &ProblemView) -> Option<Problem> {
    let release = view.release.iter().map(|release| {
        let name = &release.name;
        let rollback = &release.rollback;
        let at = Timestamp::from(Wall(release.at)).strftime("%b %-d %H:%M UTC");
        format!("Last deployed: {name}, {at}. To roll back, run `{rollback}`.")
    });
    let command = view
        .commands
        .iter()
        .take(1)
        .map(|[command, _]| format!("To investigate, run `{command}`."));
    let lines = [view.text.clone()]
        .into_iter()
        .chain(release)
        .chain(command);

    Some(Problem {
        key: view.key.clone(),
        kind: view.kind.known()?,
        subject: view.subject.clone(),
        component: view.component.clone(),
        title: view.title.clone(),
        text: lines.collect::<Vec<_>>().join("\n"),
        since: Wall(view.since),
    })
}
