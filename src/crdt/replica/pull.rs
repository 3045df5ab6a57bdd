//! Requester side of anti-entropy: compares hash trees to find differing ranges, then fetches their
//! rows in pipelined chunks.
//!
//! Tracks one fetch: what to request next, and which local values the peer has seen overwritten.
//! The replica does the merging and sending.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use crate::context::VersionVector;
use crate::registry::Registry;
use crate::replica::frame::{Frame, ITEMS_MAX, RANGES_MAX, pack, unpack};
use crate::row::{Dot, Key, Register};
use crate::tree::{FAN_OUT, bucket_range};

/// Target number of remote rows per request: about 1 MB at a typical 300 bytes per row.
const ROWS_PER_WANT: u128 = 3500;

/// One fetch from one peer.
#[derive(Debug)]
pub(super) struct PullSession {
    pub(super) peer: NodeId,
    pub(super) id: u64,
    /// The peer's process id from its first response, used to detect a restart.
    pub(super) process: Option<u64>,
    /// Inactivity deadline, at which the fetch is aborted.
    pub(super) deadline: Mono,
    /// The peer's version vector from its first response.
    pub(super) context: Option<VersionVector>,
    /// Whether every fetched row was merged, and no concurrent push carried a row that the peer's
    /// version vector covers. Only then may this node adopt that version vector.
    pub(super) is_clean: bool,
    /// Whether the fetch changed local state.
    pub(super) has_changed: bool,
    has_digests: bool,
    /// The peer's row count.
    rows: u128,
    remaining: VecDeque<(u64, u64)>,
    in_flight: BTreeMap<u32, Vec<(u64, u64)>>,
    seq: u32,
    /// Local values that the peer has seen overwritten.
    overwritten: BTreeMap<Key, Vec<Dot>>,
}

impl PullSession {
    pub(super) fn new(peer: NodeId, id: u64, deadline: Mono) -> Self {
        Self {
            peer,
            id,
            process: None,
            deadline,
            context: None,
            is_clean: true,
            has_changed: false,
            has_digests: false,
            rows: 0,
            remaining: VecDeque::new(),
            in_flight: BTreeMap::new(),
            seq: 0,
            overwritten: BTreeMap::new(),
        }
    }

    /// Computes the differing ranges from the peer's digests. Returns false for a duplicate
    /// response.
    pub(super) fn compare(
        &mut self,
        registry: &Registry,
        rows: u64,
        context: VersionVector,
        mask: u64,
        sums: &Bytes,
    ) -> bool {
        if std::mem::replace(&mut self.has_digests, true) {
            return false;
        }

        let is_new = context.is_empty();
        self.context = Some(context);
        self.rows = rows.into();
        if rows == 0 {
            // The peer has no rows to fetch. Unless it is new, it may have seen local rows deleted,
            // so check them against its version vector.
            if !is_new {
                for (key, register) in registry.registers() {
                    self.record_overwritten(key, Some(register), None);
                }
            }
            return true;
        }

        let mut theirs = unpack(sums);
        let has_sums = !sums.is_empty();
        for group in (0..FAN_OUT).filter(|group| mask & (1 << group) != 0) {
            let ours = registry.tree().buckets(group);
            for (bucket, ours) in ours.iter().enumerate() {
                if !has_sums || theirs.next() != Some(*ours) {
                    self.add_range(bucket_range(group * FAN_OUT + bucket));
                }
            }
        }
        true
    }

    /// Appends a range, joined with the last one if the two are adjacent.
    fn add_range(&mut self, (first, last): (u64, u64)) {
        match self.remaining.back_mut() {
            Some(back) if back.1.checked_add(1) == Some(first) => back.1 = last,
            _ => self.remaining.push_back((first, last)),
        }
    }

    /// The next request, if ranges are left and fewer than `window` requests are in flight.
    pub(super) fn want(&mut self, registry: &Registry, window: usize) -> Option<Bytes> {
        if self.in_flight.len() >= window || self.remaining.is_empty() {
            return None;
        }

        let mut ranges = Vec::new();
        let mut items = Vec::new();
        let mut covered = 0_u128;
        while let Some((first, mut last)) = self.remaining.pop_front() {
            let estimate = |last: u64| ((u128::from(last - first) + 1) * self.rows) >> 64;
            let budget = ROWS_PER_WANT - covered.min(ROWS_PER_WANT);
            if estimate(last) > budget {
                // Request as much of the range as fits, but at least one bucket to guarantee
                // progress.
                let part = (budget << 64) / self.rows.max(1);
                let end = first
                    .saturating_add(u64::try_from(part).unwrap_or(u64::MAX))
                    .max(first | (u64::MAX >> 12));
                if end < last {
                    self.remaining.push_front((end + 1, last));
                    last = end;
                }
            }

            // List the local rows of the range, and defer its rest if they are too many for one request.
            let before = items.len();
            let mut cut = None;
            for (hash, _, _, digest) in registry.range(first, last) {
                let is_new = items.last().is_none_or(|(previous, _)| *previous != hash);
                if items.len() >= ITEMS_MAX / 2
                    && is_new
                    && (items.len() > before || !ranges.is_empty())
                {
                    cut = Some(hash);
                    break;
                }
                items.push((hash, digest));
            }
            if let Some(cut) = cut {
                self.remaining.push_front((cut, last));
                if cut > first {
                    ranges.push((first, cut - 1));
                }
                break;
            }

            covered += estimate(last);
            ranges.push((first, last));
            if covered >= ROWS_PER_WANT || ranges.len() >= RANGES_MAX {
                break;
            }
        }

        items.sort_unstable();
        items.truncate(ITEMS_MAX);
        self.seq = self.seq.wrapping_add(1);
        let items = pack(items.into_iter().flat_map(|(hash, digest)| [hash, digest]));
        let frame = Frame::Want {
            session: self.id,
            seq: self.seq,
            ranges: ranges.clone(),
            items,
        };
        self.in_flight.insert(self.seq, ranges);
        Some(frame.encode())
    }

    /// Records a response, truncated before the key hash `next` if that is set. Returns false if it
    /// is unsolicited or a duplicate.
    pub(super) fn on_response(&mut self, seq: u32, next: Option<u64>) -> bool {
        let Some(ranges) = self.in_flight.remove(&seq) else {
            return false;
        };
        let Some(next) = next else { return true };

        if ranges.first().is_none_or(|(first, _)| next <= *first) {
            // The response made no progress. Mark the fetch incomplete instead of requesting the
            // same ranges forever.
            self.is_clean = false;
            return true;
        }

        for (first, last) in ranges.into_iter().rev().filter(|(_, last)| *last >= next) {
            self.remaining.push_front((first.max(next), last));
        }
        true
    }

    /// Records the local values of a key that the peer's version vector covers but its register no
    /// longer has.
    pub(super) fn record_overwritten(
        &mut self,
        key: &Key,
        ours: Option<&Register>,
        theirs: Option<&Register>,
    ) {
        let (Some(ours), Some(context)) = (ours, &self.context) else {
            return;
        };

        let dots = ours.siblings().iter().map(|sibling| sibling.dot);
        let overwritten: Vec<Dot> = dots
            .filter(|dot| context.covers(*dot) && !theirs.is_some_and(|theirs| theirs.has(*dot)))
            .collect();
        if !overwritten.is_empty() {
            self.overwritten.insert(key.clone(), overwritten);
        }
    }

    /// Handles key hashes that the peer lacks: local values that its version vector covers are
    /// recorded as overwritten.
    pub(super) fn record_absent(&mut self, registry: &Registry, hashes: impl Iterator<Item = u64>) {
        for hash in hashes {
            for (_, key, register, _) in registry.range(hash, hash) {
                self.record_overwritten(key, Some(register), None);
            }
        }
    }

    /// Handles a row pushed during the fetch. If the fetched peer's version vector covers it, the
    /// row may have been overwritten in a range that was already compared, so that vector must not
    /// be adopted.
    pub(super) fn on_concurrent_push(&mut self, register: &Register, known: &VersionVector) {
        if let Some(context) = &self.context {
            let mut dots = register.siblings().iter().map(|sibling| sibling.dot);
            self.is_clean &= !dots.any(|dot| context.covers(dot) && !known.covers(dot));
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.has_digests && self.remaining.is_empty() && self.in_flight.is_empty()
    }

    /// The local values that the completed fetch showed to be overwritten.
    pub(super) fn into_overwritten(self) -> BTreeMap<Key, Vec<Dot>> {
        self.overwritten
    }
}
