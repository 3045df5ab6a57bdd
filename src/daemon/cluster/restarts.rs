//! Tracks peers that restart in place, for an upgrade or a reload. Membership reports a restart as
//! an ordinary leave, so the node announces it first, and work that needs the node waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;
use maelstrom_cron::claim::CLOCK_TOLERANCE;
use maelstrom_gossip::{Member, Peer, State};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::rpc::{Rpc, RpcResult};

/// Time after the leave at which a node whose successor has not joined counts as stopped.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for a successor that has joined to sync and to publish its status.
const SYNC_PERIOD: Duration = Duration::from_secs(5);

/// For each peer, the start epoch of the last process that announced a restart.
pub(crate) type AnnouncedRestarts = Mutex<BTreeMap<NodeId, u64>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestartPhase {
    /// The old process is draining or has left.
    Handover,
    /// The successor has just joined, and may not be ready yet.
    Rejoined,
}

impl RestartPhase {
    fn of(member: &Member, announced: u64, now: Mono) -> Option<Self> {
        let elapsed = now.since(member.since);
        if member.peer.start == announced {
            let is_expected = member.state == State::Left && elapsed < REJOIN_TIMEOUT;
            (member.state.is_live() || is_expected).then_some(Self::Handover)
        } else {
            (member.state == State::Alive && elapsed < SYNC_PERIOD).then_some(Self::Rejoined)
        }
    }
}

impl Cluster {
    /// Whether a peer may be in a restart that it announced to this process's predecessor.
    pub(crate) fn may_have_missed_restart(&self, now: Mono) -> bool {
        // The monotonic clock starts with the daemon.
        self.is_successor && now.since(Mono::default()) < REJOIN_TIMEOUT
    }

    /// The peers that have restarted in place, and do not grant at-most-once runs again yet.
    pub(crate) fn abstaining(&self, now: Mono) -> Vec<NodeId> {
        let members = self.members.load();
        let announced = self.restarts.lock();
        let recent = members.all.iter().filter(|member| {
            announced.contains_key(&member.peer.node)
                && member.state == State::Alive
                && now.since(member.since) < SYNC_PERIOD + CLOCK_TOLERANCE
        });
        recent.map(|member| member.peer.node).collect()
    }

    /// The peers that are restarting in place.
    pub(crate) fn restarting(&self, now: Mono) -> BTreeMap<NodeId, RestartPhase> {
        let members = self.members.load();
        let announced = self.restarts.lock();
        let phase = |member: &Member| {
            let node = member.peer.node;
            Some((node, RestartPhase::of(member, *announced.get(&node)?, now)?))
        };
        members.all.iter().filter_map(phase).collect()
    }
}

/// Tells a peer whether a successor will replace the calling process after it leaves.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AnnounceRestart {
    pub(crate) peer: Peer,
    pub(crate) is_restarting: bool,
}

impl Rpc for AnnounceRestart {
    const METHOD: &'static str = "announce_restart";
    type Response = ();
    type State = AnnouncedRestarts;

    async fn handle(self, restarts: Arc<AnnouncedRestarts>) -> RpcResult<Self> {
        if self.is_restarting {
            restarts.lock().insert(self.peer.node, self.peer.start);
        } else {
            restarts.lock().remove(&self.peer.node);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_gossip::Peer;

    use super::*;

    #[test]
    fn a_restart_ends_when_the_node_dies_stops_or_is_overdue() {
        let phase = |start, state, elapsed| {
            let peer = Peer {
                node: NodeId(1),
                address: ([127, 0, 0, 1], 1).into(),
                start,
                incarnation: 0,
            };
            let since = Mono::default();
            RestartPhase::of(&Member { peer, state, since }, 1, since.after(elapsed))
        };
        let zero = Duration::ZERO;
        assert_eq!(phase(1, State::Left, zero), Some(RestartPhase::Handover));
        assert_eq!(phase(1, State::Left, REJOIN_TIMEOUT), None);
        assert_eq!(phase(1, State::Down, zero), None);
        assert_eq!(phase(2, State::Alive, zero), Some(RestartPhase::Rejoined));
        assert_eq!(phase(2, State::Alive, SYNC_PERIOD), None);
        assert_eq!(phase(2, State::Left, zero), None);
    }
}
