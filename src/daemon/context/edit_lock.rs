//! Puts the API's edits on connected nodes into one order, so that none overwrites another unseen.
//!
//! Rendezvous hashing elects one node as the *arbiter*. A node takes its turn there, waits for the
//! writes of the turns before, and then edits its own replica, so its client reads what it has
//! written. No majority is needed: each side of a partition has an arbiter, and their edits conflict
//! as concurrent writes do.

mod turns;

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_crdt::{Dot, Hlc, Key, Kind};
use maelstrom_io::telemetry;
use maelstrom_placement::rendezvous::{self, ranked};
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::label;
use serde::{Deserialize, Serialize};

use super::Context;
use crate::cluster::rpc::{Rpc, RpcError, RpcResult};
use turns::Turns;

/// Maximum wait for a turn, well within the API's request timeout.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum wait for the writes of earlier turns. Leaves most of a turn for the edit.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Number of nodes that are asked in vain before an edit proceeds alone. When a partition begins, all
/// peers still count as live.
const SILENT_ARBITERS_MAX: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct EditLock {
    /// Lets this node's edits ask for a turn one at a time.
    local: tokio::sync::Mutex<()>,
    /// The state of this node as the arbiter.
    turns: parking_lot::Mutex<Turns>,
}

/// Applies an edit in this node's turn, and records it in the event log.
///
/// # Errors
/// The edit was rejected, or would overwrite a write of a live node that has not arrived.
pub(crate) async fn edit(context: &Arc<Context>, edit: Edit) -> Result<EditOutcome, EditError> {
    if context.cluster.live_peers().is_empty() {
        return context.audited_edit(edit).await;
    }

    // The turn must end, and report its writes, even if the client disconnects.
    let task = telemetry::spawn("edit", edit_in_turn(Arc::clone(context), edit));
    let edited = task.await.map_err(|_| EditError::Stopping)??;
    Ok(context.audited(edited))
}

async fn edit_in_turn(context: Arc<Context>, edit: Edit) -> Result<EditOutcome, EditError> {
    let turn = async {
        let local = context.edit_lock.local.lock().await;
        (local, take_turn(&context).await)
    };
    let turn = tokio::time::timeout(TURN_TIMEOUT, turn).await;
    let (_local, turn) = turn.map_err(|_| EditError::Busy)?;
    let Some((arbiter, earlier)) = turn else {
        return context.registry_writer.edit(edit).await;
    };

    let missing = catch_up(&context, earlier).await;
    let edit = edit.verified(move |_, writes| {
        let mut keys = writes.iter().map(|write| &write.key);
        let outdated = keys.find(|key| missing.iter().any(|(missing, _)| missing == *key));
        outdated.map_or(Ok(()), |key| Err(EditError::Concurrent(label(key))))
    });
    let result = context.registry_writer.edit(edit).await;

    let written = result.iter().flat_map(|edited| &edited.written);
    let request = UnlockEdits {
        node: context.me.node,
        written: written.map(WriteId::new).collect(),
    };
    if let Err(error) = context.cluster.call(arbiter, &request).await {
        tracing::debug!(%error, %arbiter, "cannot end the turn for an edit; it will expire");
    }
    result
}

/// Returns the arbiter and the writes of the earlier turns. `None` if no arbiter responds.
async fn take_turn(context: &Context) -> Option<(NodeId, Vec<WriteId>)> {
    let key = rendezvous::Key::controller("edits", "");
    let request = LockEdits {
        node: context.me.node,
    };

    let mut silent = 0;
    for arbiter in ranked(&key, context.cluster.live_nodes()) {
        let error = loop {
            match context.cluster.call(arbiter, &request).await {
                Ok(Some(earlier)) => return Some((arbiter, earlier)),
                Ok(None) | Err(RpcError::Overloaded) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => break error,
            }
        };

        tracing::debug!(%error, %arbiter, "cannot take a turn for an edit");
        // An older version says at once that it is no arbiter, and says so to every node.
        silent += usize::from(!matches!(error, RpcError::UnknownMethod(_)));
        if silent == SILENT_ARBITERS_MAX {
            break;
        }
    }
    None
}

/// Waits for the `earlier` writes of the live peers, and returns those that are still missing.
async fn catch_up(context: &Context, earlier: Vec<WriteId>) -> Vec<(Key, Dot)> {
    let live = context.cluster.live_nodes();
    let expected = earlier.into_iter().filter(|it| live.contains(&it.by));
    let mut missing: Vec<_> = expected.filter_map(WriteId::parse).collect();

    let arrival = async {
        loop {
            missing = context.registry_writer.missing(missing.clone()).await;
            if missing.is_empty() {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    _ = tokio::time::timeout(CATCH_UP_TIMEOUT, arrival).await;
    missing
}

/// Identifies the write of one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteId {
    kind: u16,
    name: String,
    by: NodeId,
    at: u64,
}

impl WriteId {
    fn new((key, dot): &(Key, Dot)) -> Self {
        Self {
            kind: key.kind().0,
            name: key.name().to_owned(),
            by: dot.by,
            at: dot.at.0,
        }
    }

    fn parse(self) -> Option<(Key, Dot)> {
        let dot = Dot {
            at: Hlc(self.at),
            by: self.by,
        };
        Some((Key::new(Kind(self.kind), &self.name).ok()?, dot))
    }
}

/// Asks the arbiter for a turn. Returns the writes of the recent turns, or `None` while others are ahead.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LockEdits {
    node: NodeId,
}

impl Rpc for LockEdits {
    const METHOD: &'static str = "lock_edits";
    /// Generous, because a node that gives up on the arbiter may edit at the same time as another.
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = Option<Vec<WriteId>>;
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let mut turns = context.edit_lock.turns.lock();
        Ok(turns.ask(self.node, context.clock.mono()))
    }
}

/// Ends the turn of a node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnlockEdits {
    node: NodeId,
    written: Vec<WriteId>,
}

impl Rpc for UnlockEdits {
    const METHOD: &'static str = "unlock_edits";
    const TIMEOUT: Duration = LockEdits::TIMEOUT;
    type Response = ();
    type State = Context;

    async fn handle(self, context: Arc<Context>) -> RpcResult<Self> {
        let mut turns = context.edit_lock.turns.lock();
        turns.end(self.node, self.written, context.clock.mono());
        Ok(())
    }
}
