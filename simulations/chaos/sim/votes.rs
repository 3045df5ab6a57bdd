//! Checks that an at-most-once run is skipped only for lack of a majority, and that the event about
//! it is true.

use std::time::Duration;

use maelstrom_base::id::SourceName;
use maelstrom_base::time::Mono;
use maelstrom_cron::history::RunId;

use super::machine::REJOIN_GRACE;
use super::script::ScriptAction;
use super::simulation::Simulation;
use crate::net::Host;

impl Simulation {
    /// Checks a run that its owner has skipped for lack of votes. `text` is the event.
    pub fn check_skip(&mut self, owner: Host, name: &SourceName, id: RunId, text: &str) {
        if self.is_granted_by_peers(owner, name, id) {
            let text = format!("host {owner}, {name}: {text}");
            return self.fail("no run is skipped while the others have a majority", text);
        }

        let is_complete =
            self.removed.is_empty() && self.steady_peers(owner).count() + 1 == self.machines.len();
        if is_complete && self.is_undisturbed(owner) {
            self.coverage
                .note("skipped although all nodes were reachable");
            if text.contains("unreachable") {
                let text = format!("host {owner}, {name}: {text}");
                self.fail("no event blames nodes that are reachable", text);
            }
        }
    }

    /// Counts the runs that were sent although the owner abstained, and could not have been skipped.
    pub fn note_claim(&mut self, owner: Host, name: &SourceName, id: RunId) {
        if self.oracle.at_most_once.contains(name)
            && !self.is_voter(owner, id)
            && self.is_granted_by_peers(owner, name, id)
        {
            self.coverage
                .note("peers granted a run to a restarted owner");
        }
    }

    /// Whether the owner's peers are a majority by themselves, and have no reason to refuse the run.
    fn is_granted_by_peers(&self, owner: Host, name: &SourceName, id: RunId) -> bool {
        // Two owners split the votes, and a wrong clock makes nodes refuse runs.
        let mut holders = self.oracle.holders.get(name).into_iter().flatten();
        let has_rival = holders.any(|(host, _)| *host != owner);
        let is_clock_step = |action: &ScriptAction| matches!(action, ScriptAction::Clock { .. });
        let has_wrong_clock = self.past_steps().any(|(_, action)| is_clock_step(action));
        if has_rival || has_wrong_clock || !self.is_undisturbed(owner) {
            return false;
        }

        // A node that is gone for good counts until its removal has reached the owner.
        let known = &self.machines[owner].disk.known.others;
        let departed = self.removed.iter().filter(|node| known.contains(node));
        let size = self.machines.len() + departed.count();

        let peers = self.steady_peers(owner);
        let voters = peers.filter(|peer| self.is_voter(*peer, id) && !self.was_disk_full(*peer));
        voters.count() * 2 > size
    }

    fn steady_peers(&self, owner: Host) -> impl Iterator<Item = Host> + '_ {
        (0..self.machines.len()).filter(move |peer| {
            *peer != owner && self.is_steady(*peer) && self.are_linked(owner, *peer)
        })
    }

    /// Whether a node had been admitted as a voter by the time of the run.
    fn is_voter(&self, host: Host, id: RunId) -> bool {
        let known = &self.machines[host].disk.known;
        known.may_grant(id.planned, self.now(host).wall)
    }

    /// Whether a host's disk has lately been unable to store a grant.
    fn was_disk_full(&self, host: Host) -> bool {
        self.past_steps().any(|(at, action)| {
            let ScriptAction::Full { host: full, ms } = *action else {
                return false;
            };
            full == host && self.net.now() < at.after(Duration::from_millis(ms) + REJOIN_GRACE)
        })
    }

    fn past_steps(&self) -> impl Iterator<Item = (Mono, &ScriptAction)> {
        let steps = self.script.steps.iter();
        steps
            .map(|step| (Mono(step.at_ms * 1_000_000), &step.act))
            .take_while(|(at, _)| *at <= self.net.now())
    }
}
