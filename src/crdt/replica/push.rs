//! The broadcast tree for new rows. Each node computes it locally from the origin and its view of
//! the live members.
//!
//! Views may briefly differ; anti-entropy repairs members that were missed.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

/// Size of the push deduplication cache. Covers 0.25 s at 1,000 changes per second; a later
/// duplicate is forwarded again, harmlessly.
const RECENT_MAX: usize = 256;

/// Bytes of rows buffered for resending to a dead relay's children.
const RECENT_BYTES: usize = 4 << 20;

/// Maximum age of pushes that are resent to a failed relay's children. Anti-entropy repairs older
/// ones.
const RESEND_WINDOW: Duration = Duration::from_secs(5);

/// The children of `node` in the broadcast tree rooted at `origin`. `members` includes both.
pub(super) fn children(
    origin: NodeId,
    node: NodeId,
    members: &BTreeSet<NodeId>,
    flat: usize,
    fan_out: usize,
) -> Vec<NodeId> {
    let members: Vec<NodeId> = members.iter().copied().collect();
    let count = members.len();
    if count <= flat {
        return if node == origin {
            members.into_iter().filter(|to| *to != node).collect()
        } else {
            Vec::new()
        };
    }

    // Positions on the ID ring are relative to the origin, so that each origin uses different
    // relays.
    let (Ok(start), Ok(own)) = (members.binary_search(&origin), members.binary_search(&node))
    else {
        return Vec::new();
    };
    let position = (own + count - start) % count;
    let first = position * fan_out + 1;
    (first..(first + fan_out).min(count))
        .filter_map(|position| members.get((start + position) % count))
        .copied()
        .collect()
}

#[derive(Debug)]
struct RecentPush {
    id: u64,
    at: Mono,
    origin: NodeId,
    depth: u8,
    rows: Bytes,
}

/// Recent pushes, kept for deduplication and resending.
#[derive(Debug, Default)]
pub(super) struct RecentPushes {
    pushes: VecDeque<RecentPush>,
    bytes: usize,
}

impl RecentPushes {
    pub(super) fn contains(&self, id: u64) -> bool {
        self.pushes.iter().any(|push| push.id == id)
    }

    pub(super) fn add(
        &mut self,
        now: Mono,
        id: u64,
        origin: NodeId,
        depth: u8,
        rows: &Bytes,
        keep_rows: bool,
    ) {
        let rows = if keep_rows {
            rows.clone()
        } else {
            Bytes::new()
        };

        self.bytes += rows.len();
        self.pushes.push_back(RecentPush {
            id,
            at: now,
            origin,
            depth,
            rows,
        });

        while self.pushes.len() > RECENT_MAX || self.bytes > RECENT_BYTES {
            let Some(old) = self.pushes.pop_front() else {
                break;
            };
            self.bytes -= old.rows.len();
        }
    }

    /// The pushes that a lost relay may not have forwarded: origin, id, depth and rows.
    pub(super) fn since(&self, now: Mono) -> impl Iterator<Item = (NodeId, u64, u8, &Bytes)> {
        let fresh = self
            .pushes
            .iter()
            .filter(move |push| now.since(push.at) <= RESEND_WINDOW && !push.rows.is_empty());
        fresh.map(|push| (push.origin, push.id, push.depth, &push.rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_gets_one_copy_in_few_steps_whatever_their_number() {
        for count in [1_u64, 2, 3, 32, 33, 50, 1000] {
            let members: BTreeSet<NodeId> =
                (0..count).map(|n| NodeId(n * 7919 % 104_729)).collect();
            let origin = *members.iter().nth(count as usize / 3).expect("a member");
            let mut reached = vec![origin];
            let mut steps = 0;
            let mut last = vec![origin];
            while !last.is_empty() {
                last = last
                    .iter()
                    .flat_map(|node| children(origin, *node, &members, 32, 8))
                    .collect();
                reached.extend(&last);
                steps += usize::from(!last.is_empty());
            }
            assert_eq!(reached.len(), members.len(), "each once");
            assert_eq!(reached.into_iter().collect::<BTreeSet<_>>(), members);
            assert!(steps <= 4, "{count}: {steps}");
        }
    }
}
