//! The requesting side of a repair: compares the hash trees of both registries to find the ranges
//! that differ, then fetches their rows in parts, a few at a time.
//!
//! Holds the state of one fetch. The replica merges what arrives; this module decides what to
//! request next, and at the end which of our values the peer knows to be overwritten. Sends nothing
//! itself.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::base::id::NodeId;
use crate::base::time::Mono;
use crate::crdt::context::VersionVector;
use crate::crdt::registry::Registry;
use crate::crdt::replica::frame::{Frame, ITEMS_MAX, RANGES_MAX, pack, unpack};
use crate::crdt::row::{Dot, Key, Register};
use crate::crdt::tree::{FAN, bucket_range};

/// How many rows of the peer a request should cover: about a megabyte of typical rows (300 bytes).
const ROWS_PER_WANT: u128 = 3500;

/// One fetch from one peer.
#[derive(Debug)]
pub(super) struct Pull {
    pub(super) peer: NodeId,
    pub(super) id: u64,
    /// The process that answered first.
    pub(super) process: Option<u64>,
    /// The fetch is aborted at this time unless something arrives.
    pub(super) deadline: Mono,
    /// What the peer had seen when it first answered; `None` until then.
    pub(super) context: Option<VersionVector>,
    /// Whether every row that arrived could be merged, and no other peer sent one of these rows
    /// meanwhile. Only then may this node adopt the peer's version vector.
    pub(super) is_clean: bool,
    /// Whether the fetch changed anything here.
    pub(super) has_changed: bool,
    has_answer: bool,
    /// How many rows the peer has.
    rows: u128,
    remaining: VecDeque<(u64, u64)>,
    in_flight: BTreeMap<u32, Vec<(u64, u64)>>,
    seq: u32,
    /// Our values that the peer knows to be overwritten.
    overwritten: BTreeMap<Key, Vec<Dot>>,
}

impl Pull {
    pub(super) fn new(peer: NodeId, id: u64, deadline: Mono) -> Self {
        Self {
            peer,
            id,
            process: None,
            deadline,
            context: None,
            is_clean: true,
            has_changed: false,
            has_answer: false,
            rows: 0,
            remaining: VecDeque::new(),
            in_flight: BTreeMap::new(),
            seq: 0,
            overwritten: BTreeMap::new(),
        }
    }

    /// Handles the peer's sums. Returns false if they had arrived before.
    pub(super) fn compare(
        &mut self,
        registry: &Registry,
        rows: u64,
        context: VersionVector,
        mask: u64,
        sums: &Bytes,
    ) -> bool {
        if std::mem::replace(&mut self.has_answer, true) {
            return false;
        }
        let is_new = context.is_empty();
        self.context = Some(context);
        self.rows = rows.into();
        if rows == 0 {
            // There is nothing to fetch, but the peer may have seen all our rows deleted. Not so if
            // it is a new node.
            if !is_new {
                registry
                    .registers()
                    .for_each(|(key, register)| self.note(key, Some(register), None));
            }
            return true;
        }
        let mut theirs = unpack(sums);
        let has_sums = !sums.is_empty();
        for group in (0..FAN).filter(|group| mask & (1 << group) != 0) {
            let ours = registry.tree().buckets(group);
            for (bucket, ours) in ours.iter().enumerate() {
                if !has_sums || theirs.next() != Some(*ours) {
                    self.add_range(bucket_range(group * FAN + bucket));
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
        let (mut ranges, mut items, mut covered) = (Vec::new(), Vec::new(), 0_u128);
        while let Some((first, mut last)) = self.remaining.pop_front() {
            let estimate = |last: u64| ((u128::from(last - first) + 1) * self.rows) >> 64;
            let room = ROWS_PER_WANT - covered.min(ROWS_PER_WANT);
            if estimate(last) > room {
                // As much of it as fits, but at least one bucket, so that the fetch makes progress.
                let part = (room << 64) / self.rows.max(1);
                let end = first
                    .saturating_add(u64::try_from(part).unwrap_or(u64::MAX))
                    .max(first | (u64::MAX >> 12));
                if end < last {
                    self.remaining.push_front((end + 1, last));
                    last = end;
                }
            }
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

    /// Records the answer to a request. The answer ends before the key hash `next`, or is complete
    /// if that is `None`. Returns false if there is no such request or it was answered before.
    pub(super) fn answered(&mut self, seq: u32, next: Option<u64>) -> bool {
        let Some(ranges) = self.in_flight.remove(&seq) else {
            return false;
        };
        let Some(next) = next else { return true };
        if ranges.first().is_none_or(|(first, _)| next <= *first) {
            // The answer brought nothing and asks for another request: that would never end.
            self.is_clean = false;
            return true;
        }
        for (first, last) in ranges.into_iter().rev().filter(|(_, last)| *last >= next) {
            self.remaining.push_front((first.max(next), last));
        }
        true
    }

    /// Compares our values of a key with those of the peer, and records which of ours the peer
    /// knows to be overwritten.
    pub(super) fn note(&mut self, key: &Key, ours: Option<&Register>, theirs: Option<&Register>) {
        let (Some(ours), Some(context)) = (ours, &self.context) else {
            return;
        };
        let dots = ours.siblings().iter().map(|sibling| sibling.dot);
        let overwritten = dots
            .filter(|dot| context.covers(*dot) && !theirs.is_some_and(|theirs| theirs.has(*dot)));
        let overwritten: Vec<Dot> = overwritten.collect();
        if !overwritten.is_empty() {
            self.overwritten.insert(key.clone(), overwritten);
        }
    }

    /// Handles hashes for which the peer has no key.
    pub(super) fn miss(&mut self, registry: &Registry, hashes: impl Iterator<Item = u64>) {
        for hash in hashes {
            for (_, key, register, _) in registry.range(hash, hash) {
                self.note(key, Some(register), None);
            }
        }
    }

    /// Handles a row that another peer sent during the fetch. If the peer has seen it, it may
    /// also have seen it overwritten, in a part that was compared before: then this fetch proves
    /// nothing.
    pub(super) fn disturb(&mut self, register: &Register, known: &VersionVector) {
        if let Some(context) = &self.context {
            let mut dots = register.siblings().iter().map(|sibling| sibling.dot);
            self.is_clean &= !dots.any(|dot| context.covers(dot) && !known.covers(dot));
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.has_answer && self.remaining.is_empty() && self.in_flight.is_empty()
    }

    /// Our overwritten values, once the fetch is complete.
    pub(super) fn into_gone(self) -> BTreeMap<Key, Vec<Dot>> {
        self.overwritten
    }
}
