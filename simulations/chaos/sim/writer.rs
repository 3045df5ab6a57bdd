//! Drives a node's registry writer against a disk that may fill up, hang or lose power.

use maelstrom_crdt::writer::{Commit, Output};
use maelstrom_crdt::{Key, Write};
use maelstrom_registry::edit::Edit;

use super::simulation::Simulation;
use super::wire::Message;
use crate::net::Host;
use crate::registry::model::{self, PendingWrite};

impl Simulation {
    /// Validates, authorizes and applies an edit on this host. Returns true if it was acknowledged.
    pub fn edit(&mut self, host: Host, edit: Edit) -> bool {
        let now = self.now(host).wall;
        let Some(process) = self.process(host) else {
            return false;
        };
        match edit.authorized(&process.definitions, now) {
            Ok(outcome) => self.write_all(host, vec![outcome.writes]),
            Err(error) => {
                self.note(host, || format!("refuses an edit: {error}"));
                false
            }
        }
    }

    /// Writes a batch of concurrent edits. Returns true if any was acknowledged.
    pub fn write_all(&mut self, host: Host, edits: Vec<Vec<Write>>) -> bool {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return false;
        };

        let before = process.acknowledged;
        for rows in edits {
            // Ignore errors: an edit is expected to fail if the writer is blocked on the disk or
            // the clock is implausible.
            _ = model::edit(&mut process.writer, rows, now);
        }

        self.run_writer(host);
        let process = self.process(host);
        process.is_some_and(|process| process.acknowledged > before)
    }

    /// Executes the writer's outputs. Returns whether there were any.
    pub fn run_writer(&mut self, host: Host) -> bool {
        let now = self.now(host);
        let mut has_worked = false;
        let machine = &self.machines[host];
        let disk_works = !machine.disk.rows.fails_writes && machine.hangs.is_none();

        while let Some(process) = self.process(host)
            && let Some(output) = process.writer.poll_output(now)
        {
            has_worked = true;
            match output {
                Output::Send { to, frame } => self.stream(host, to, Message::Frame(frame)),
                Output::Commit(commit) => {
                    let is_durable = self.commit(host, &commit);
                    if let Some(process) = self.process(host) {
                        process.writer.handle_commit(commit, is_durable, now);
                    }
                }
                Output::TestDisk => process.writer.handle_test(disk_works, now.mono),
                Output::Merged(keys) => self.define(host, &keys),
                Output::Acknowledge { keys, edits } => {
                    process.acknowledged += edits.len();
                    self.define(host, &keys);
                }
                Output::Undone { keys, edits } => self.check_undone(host, &keys, edits.len()),
            }
        }
        has_worked
    }

    /// Returns whether the commit is durable. A hung disk counts as a failed write.
    fn commit(&mut self, host: Host, commit: &Commit<Vec<PendingWrite>>) -> bool {
        if self.machines[host].hangs.is_some() {
            self.coverage.note("the disk hung");
            return false;
        }
        if self.fail_power_if_planned(host, false) {
            return false;
        }

        match self.machines[host].disk.rows.commit(commit) {
            Err(reason) => self.fail("what is gone stays gone, and clocks run forward", reason),
            Ok(false) => self.coverage.note("the disk was full"),
            Ok(true) => {
                if let Err(reason) = self.model.commit(commit) {
                    self.fail("no moment is given out twice", reason);
                }
                self.fail_power_if_planned(host, true);
                return true;
            }
        }
        false
    }

    fn check_undone(&mut self, host: Host, keys: &[Key], edits: usize) {
        if edits > 1 {
            self.coverage.note("several edits were undone");
        }

        let machine = &self.machines[host];
        let Some(process) = &machine.process else {
            return;
        };

        let memory = process.writer.replica().registry();
        let disk = &machine.disk.rows.rows;
        if let Some(key) = keys
            .iter()
            .find(|key| memory.register(key) != disk.get(key))
        {
            let text = format!("host {host} has another {key} in memory than on its disk");
            self.fail("a refused edit leaves nothing behind", text);
        }
    }
}
