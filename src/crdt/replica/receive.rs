//! Validates and handles incoming frames.

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Now;

use crate::clock::Hlc;
use crate::registry::MergeOutcome;
use crate::replica::frame::{
    Frame, FrameError, RowIter, add_row, pairs, unpack, version_vector_from_wire,
};
use crate::replica::{Replica, responder};
use crate::row::{Key, Register};
use crate::tree::TreeKey;

/// Hop limit of a push. Enough for any cluster, even with a fan-out of two.
const DEPTH_MAX: u8 = 32;

impl Replica {
    /// Handles a frame of a peer.
    ///
    /// # Errors
    /// If the frame is invalid, which is also counted. Rows before the invalid part may have been
    /// merged. A row that cannot be decoded is counted and skipped, without an error.
    pub(crate) fn handle_frame(
        &mut self,
        from: NodeId,
        frame: &[u8],
        now: Now,
    ) -> Result<(), FrameError> {
        self.now = now;
        let done = Frame::decode(frame).and_then(|frame| self.receive(from, frame));
        if let Err(error) = &done {
            self.reject(from, "replication frame", error);
        }
        done
    }

    fn receive(&mut self, from: NodeId, frame: Frame) -> Result<(), FrameError> {
        match frame {
            Frame::Root {
                root,
                context,
                answer,
                busy,
            } => {
                self.add_sender(from);
                self.on_root(from, root, context, answer, busy);
                Ok(())
            }
            Frame::Push {
                origin,
                id,
                depth,
                rows,
            } => self.on_push(from, NodeId(origin), id, depth, &rows),
            Frame::Ask { session, groups } => {
                let frame = responder::digests(&self.registry, session, &groups, self.process);
                self.send(from, frame.encode());
                Ok(())
            }
            Frame::Digests {
                session,
                rows,
                context,
                mask,
                buckets,
                process,
            } => {
                let sums = (mask, &buckets);
                self.on_digests((from, process), session, rows, &context, sums);
                Ok(())
            }
            Frame::Want {
                session,
                seq,
                ranges,
                items,
            } => {
                let items = pairs(&items);
                if !items.is_sorted() {
                    return Err(FrameError::Invalid("the requested entries are not sorted"));
                }

                let chunk = self.options.chunk;
                if self.out_bytes + chunk > self.options.queue {
                    // The send queue is full. Drop the request; the peer will retry.
                    self.stats.dropped += 1;
                    return Ok(());
                }

                let frame = responder::rows(
                    &self.registry,
                    session,
                    seq,
                    &ranges,
                    &items,
                    chunk,
                    self.process,
                );
                self.send(from, frame.encode());
                Ok(())
            }
            Frame::Rows {
                session,
                seq,
                next,
                absent,
                rows,
                process,
            } => self.on_rows((from, process), session, seq, next, &absent, &rows),
        }
    }

    fn on_push(
        &mut self,
        from: NodeId,
        origin: NodeId,
        id: u64,
        depth: u8,
        rows: &Bytes,
    ) -> Result<(), FrameError> {
        if self.recent.contains(id) || origin == self.node {
            return Ok(());
        }

        let mut valid = Vec::with_capacity(rows.len());
        for row in RowIter(rows) {
            let (key, register) = row?;
            let Some((key, decoded)) = self.decode_row(from, key, register) else {
                continue;
            };
            add_row(&mut valid, &key, register);
            self.merge_row(from, key, decoded, false);
        }

        if depth < DEPTH_MAX {
            self.forward(origin, id, depth + 1, valid.into());
        }
        Ok(())
    }

    fn on_digests(
        &mut self,
        (from, process): (NodeId, u64),
        id: u64,
        rows: u64,
        context: &[(u64, u64)],
        (mask, sums): (u64, &Bytes),
    ) {
        let deadline = self.now.mono.after(self.options.stall);
        let context = version_vector_from_wire(context);
        let own = context.seen(self.node);

        let Some(pull) = self
            .pull
            .as_mut()
            .filter(|pull| pull.peer == from && pull.id == id)
        else {
            return;
        };
        if !pull.compare(&self.registry, rows, context, mask, sums) {
            return;
        }

        pull.process = Some(process);
        pull.deadline = deadline;

        if own > self.registry.context().seen(self.node) {
            self.registry.restore_clock(own);
        }
        self.continue_pull();
    }

    fn on_rows(
        &mut self,
        (from, process): (NodeId, u64),
        id: u64,
        seq: u32,
        next: Option<u64>,
        absent: &Bytes,
        rows: &Bytes,
    ) -> Result<(), FrameError> {
        let deadline = self.now.mono.after(self.options.stall);
        let Some(pull) = self
            .pull
            .as_mut()
            .filter(|pull| pull.peer == from && pull.id == id)
        else {
            return Ok(());
        };

        if pull.process != Some(process) {
            // The peer restarted, possibly from an older backup, so its version vector from the
            // start of the fetch is no longer valid.
            self.end_pull();
            return Ok(());
        }
        if !pull.on_response(seq, next) {
            return Ok(());
        }

        pull.deadline = deadline;
        pull.record_absent(&self.registry, unpack(absent));

        let mut is_clean = true;
        let mut failed = None;
        for row in RowIter(rows) {
            let (key, register) = match row {
                Ok(row) => row,
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            };
            let Some((key, theirs)) = self.decode_row(from, key, register) else {
                is_clean = false;
                continue;
            };
            if let Some(pull) = &mut self.pull {
                pull.record_overwritten(&key, self.registry.register(&key), Some(&theirs));
            }
            is_clean &= self.merge_row(from, key, theirs, true);
        }

        if let Some(pull) = &mut self.pull {
            pull.is_clean &= is_clean && failed.is_none();
        }
        self.continue_pull();
        failed.map_or(Ok(()), Err)
    }

    /// Requests the remaining ranges, or completes the fetch.
    fn continue_pull(&mut self) {
        let Some(pull) = &mut self.pull else { return };
        let peer = pull.peer;

        let mut wants = Vec::new();
        while let Some(frame) = pull.want(&self.registry, self.options.window) {
            wants.push(frame);
        }
        let is_done = pull.is_done();

        for frame in wants {
            self.send(peer, frame);
        }
        if is_done {
            self.finish_pull();
        }
    }

    /// Completes a fetch. If `is_clean` holds, local state now includes everything the peer had
    /// when the fetch began, so this adopts the peer's version vector and drops the local values
    /// that the peer had seen overwritten.
    fn finish_pull(&mut self) {
        let Some(mut pull) = self.pull.take() else {
            return;
        };
        self.stats.repairs += 1;

        let context = match pull.context.take() {
            Some(context) if pull.is_clean => Some(context),
            _ => None,
        };
        let peer = pull.peer;
        let mut has_changed = pull.has_changed;
        if let Some(context) = context {
            for (key, gone) in pull.into_overwritten() {
                match self.registry.drop_values(&key, &gone) {
                    Some(Some(change)) => {
                        self.forgotten.remove(&change.key);
                        self.dirty.insert(change.key.into(), change.encoded);
                    }
                    Some(None) => {
                        self.dirty.remove(&TreeKey::from(key.clone()));
                        self.forgotten.insert(key);
                    }
                    None => continue,
                }
                has_changed = true;
                self.is_save_due = true;
            }

            has_changed |= self.registry.adopt(&context);
            if let Some(peer) = self.peers.get_mut(&peer) {
                peer.is_heard = true;
            }
            self.cover_own_writes();
        }

        self.after_pull(peer, has_changed);
        self.send_root(peer, false);
        self.handle_peers();
    }

    /// Decodes a row, or counts it as rejected.
    fn decode_row(&mut self, from: NodeId, key: &[u8], register: &[u8]) -> Option<(Key, Register)> {
        let key = Key::from_bytes(key)
            .map_err(|error| self.reject(from, "cluster state entry name", &error))
            .ok()?;
        let decoded = Register::decode(register);
        decoded
            .map_err(|error| self.reject(from, &key.to_string(), &error))
            .ok()
            .map(|register| (key, register))
    }

    /// Returns false if the row cannot be merged, so that this replica lacks data of the sender.
    fn merge_row(&mut self, from: NodeId, key: Key, theirs: Register, by_pull: bool) -> bool {
        // Nodes collect at different times, and would otherwise keep restoring each other's tombstones.
        if self.is_expired(&key, &theirs) && self.registry.register(&key).is_none() {
            return true;
        }

        let name = key.clone();
        if let Some(pull) = &mut self.pull
            && !by_pull
        {
            pull.on_concurrent_push(&theirs, self.registry.context());
        }

        match self.registry.merge(key, theirs) {
            MergeOutcome::Changed(change) => {
                self.stats.rows_taken += 1;
                self.forgotten.remove(&change.key);
                if mutants::is(Mutant::MergeNotKept) {
                    return true;
                }
                self.dirty.insert(change.key.into(), change.encoded);
                if let Some(pull) = &mut self.pull
                    && by_pull
                {
                    pull.has_changed = true;
                }
                true
            }
            MergeOutcome::Unchanged => true,
            MergeOutcome::Rejected(error) => {
                self.reject(from, &name.to_string(), &error);
                false
            }
        }
    }

    fn reject(&mut self, from: NodeId, what: &str, reason: &dyn std::fmt::Display) {
        self.stats.refused += 1;
        self.stats.last_refused = Some(format!("{what} from node {from}: {reason}"));
    }

    /// Registers an unknown sender as a peer.
    fn add_sender(&mut self, from: NodeId) {
        if from != self.node && !self.peers.contains_key(&from) {
            self.check_soon(from, self.options.anti_entropy_max_interval);
        }
    }
}

impl crate::registry::Registry {
    /// Advances this node's version vector entry. All its writes up to `at` must be present and
    /// durable.
    pub(super) fn raise_own(&mut self, at: Hlc) {
        let node = self.node();
        self.adopt(&[(node, at)].into_iter().collect());
    }
}
