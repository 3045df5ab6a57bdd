//! The arbiter's state machine: whose turn it is to edit, and what the recent turns have written.

use std::collections::VecDeque;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;

use super::WriteId;

/// How long a node keeps its turn, or its place in the queue, after it has last asked. A node that
/// fails delays the others for this long.
const LEASE: Duration = Duration::from_secs(5);

/// How long a write is remembered. Covers several rounds of anti-entropy, in case its push is lost.
const MEMORY: Duration = Duration::from_secs(30);

/// Maximum number of remembered writes, all of which each turn receives.
const WRITES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Each node at most once, with the time at which it last asked. The first has the turn.
    queue: VecDeque<(NodeId, Mono)>,
    /// The latest write of each row, oldest first.
    writes: VecDeque<(WriteId, Mono)>,
}

impl Turns {
    /// Queues `node`. If it has the turn, returns the writes that it must have seen.
    pub(super) fn ask(&mut self, node: NodeId, now: Mono) -> Option<Vec<WriteId>> {
        self.queue.retain(|(_, asked)| now.since(*asked) < LEASE);
        self.writes.retain(|(_, at)| now.since(*at) < MEMORY);

        match self.queue.iter_mut().find(|(queued, _)| *queued == node) {
            Some((_, asked)) => *asked = now,
            None => self.queue.push_back((node, now)),
        }

        let has_turn = self.queue.front() == Some(&(node, now));
        has_turn.then(|| self.writes.iter().map(|(it, _)| it.clone()).collect())
    }

    /// Ends the turn of `node`. Its writes count even if the turn has expired.
    pub(super) fn end(&mut self, node: NodeId, written: Vec<WriteId>, now: Mono) {
        self.queue.retain(|(queued, _)| *queued != node);

        for write in written {
            self.writes
                .retain(|(old, _)| (old.kind, &old.name) != (write.kind, &write.name));
            if self.writes.len() == WRITES_MAX {
                self.writes.pop_front();
            }
            self.writes.push_back((write, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const START: Mono = Mono(0);

    fn write(name: &str, by: NodeId) -> WriteId {
        WriteId {
            kind: 1,
            name: name.to_owned(),
            by,
            at: 1,
        }
    }

    #[test]
    fn nodes_take_turns_in_order_and_learn_the_latest_write_of_each_row() {
        let mut turns = Turns::default();
        assert_eq!(turns.ask(A, START), Some(Vec::new()));
        assert_eq!(turns.ask(B, START), None);
        assert_eq!(turns.ask(C, START), None);

        let first = vec![write("web", A), write("db", A)];
        turns.end(A, first.clone(), START);
        assert_eq!(turns.ask(A, START), None);
        assert_eq!(turns.ask(C, START), None);
        assert_eq!(turns.ask(B, START), Some(first));

        turns.end(B, vec![write("web", B)], START);
        let latest = vec![write("db", A), write("web", B)];
        assert_eq!(turns.ask(C, START), Some(latest));
    }

    #[test]
    fn a_silent_node_loses_its_turn_and_its_late_end_frees_no_other() {
        let mut turns = Turns::default();
        turns.ask(A, START);
        assert_eq!(turns.ask(B, START.after(LEASE / 2)), None);

        let later = START.after(LEASE);
        assert!(turns.ask(B, later).is_some());
        turns.end(A, vec![write("web", A)], later);
        assert_eq!(turns.ask(C, later), None);

        turns.end(B, Vec::new(), later);
        assert_eq!(turns.ask(C, later), Some(vec![write("web", A)]));
    }

    #[test]
    fn writes_are_remembered_up_to_a_number_and_an_age() {
        let mut turns = Turns::default();
        let written: Vec<_> = (0..=WRITES_MAX).map(|n| write(&n.to_string(), A)).collect();
        turns.end(A, written.clone(), START);
        assert_eq!(turns.ask(B, START), Some(written[1..].to_vec()));
        assert_eq!(turns.ask(B, START.after(MEMORY)), Some(Vec::new()));
    }
}
