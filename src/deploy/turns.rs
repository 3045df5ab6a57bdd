//! Deploys that run a job first take turns: one at a time for each component, in the order in which
//! they came. Two jobs at once would change the same database, and a deploy that loses to a newer one
//! would have changed it in vain.
//!
//! Each node keeps such a list, in memory. A deploy that begins asks one node first, the same as all
//! others do, and has its turn once no reachable node knows of one before it. A deploy that does not
//! repeat its question in time loses its place, so that nothing is locked for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{ComponentName, NodeId};
use crate::base::time::{Mono, Wall};

/// How long a deploy keeps its turn without a word: its node may stand still for some seconds.
const RUNNING_KEPT: Duration = Duration::from_secs(15);

/// How long one keeps its place in the line. It asks every second.
const WAITING_KEPT: Duration = Duration::from_secs(5);

/// The most deploys of one component that wait, far more than people start.
const LINE_MAX: usize = 64;

/// A deploy that runs a job, or waits for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// Chosen by whoever asked for it.
    pub id: String,
    /// The job that runs before the change.
    pub job: ComponentName,
    /// The name of the node to which it came.
    pub node: String,
    pub since: Wall,
    /// Whether it has its turn.
    pub is_running: bool,
}

/// The deploys that one node knows, the first of each component first.
#[derive(Debug, Default)]
pub struct Turns(BTreeMap<ComponentName, Vec<(Deploy, Mono)>>);

impl Turns {
    /// A deploy asks for its turn, or says that it is still there. Returns the one that is before it.
    pub fn ask(&mut self, component: &ComponentName, deploy: &Deploy, now: Mono) -> Option<Deploy> {
        self.forget(now);
        let line = self.0.entry(component.clone()).or_default();
        match line.iter().position(|(known, _)| known.id == deploy.id) {
            Some(at) => {
                let known = &line[at].0;
                let is_same = known.is_running == deploy.is_running;
                let since = if is_same { known.since } else { deploy.since };
                let deploy = deploy.clone();
                line[at] = (Deploy { since, ..deploy }, now);
            }
            None if line.len() < LINE_MAX => line.push((deploy.clone(), now)),
            None => {}
        }
        let first = line.first().map(|(first, _)| first);
        first.filter(|first| first.id != deploy.id).cloned()
    }

    /// The order in which a deploy asks the nodes: all at once after the first one. That is the same for all
    /// deploys, so that two that begin at once do not refuse each other.
    pub fn rounds(nodes: BTreeSet<NodeId>) -> [BTreeSet<NodeId>; 2] {
        let mut others = nodes;
        let first = others.pop_first();
        [first.into_iter().collect(), others]
    }

    /// A deploy has ended, or was given up.
    pub fn end(&mut self, component: &ComponentName, id: &str) {
        if let Some(line) = self.0.get_mut(component) {
            line.retain(|(known, _)| known.id != id);
        }
        self.0.retain(|_, line| !line.is_empty());
    }

    /// The deploy with this id that runs its job, and its component.
    pub fn running(&self, id: &str) -> Option<(&ComponentName, &Deploy)> {
        let all = self.0.iter().flat_map(|(component, line)| {
            let deploys = line.iter().map(|(deploy, _)| deploy);
            deploys.map(move |deploy| (component, deploy))
        });
        let mut running = all.filter(|(_, deploy)| deploy.is_running);
        running.find(|(_, deploy)| deploy.id == id)
    }

    fn forget(&mut self, now: Mono) {
        for line in self.0.values_mut() {
            line.retain(|(deploy, heard)| {
                let kept = if deploy.is_running {
                    RUNNING_KEPT
                } else {
                    WAITING_KEPT
                };
                now.since(*heard) <= kept
            });
        }
        self.0.retain(|_, line| !line.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deploy(id: &str, is_running: bool) -> Deploy {
        Deploy {
            id: id.to_owned(),
            job: "migrate".parse().expect("a name"),
            node: "n1".to_owned(),
            since: Wall(0),
            is_running,
        }
    }

    /// Asks at a time in seconds; returns who is before it.
    fn ask(turns: &mut Turns, id: &str, is_running: bool, second: u64) -> Option<String> {
        let shop = "shop".parse().expect("a name");
        let now = Mono(second * 1_000_000_000);
        let before = turns.ask(&shop, &deploy(id, is_running), now);
        before.map(|deploy| deploy.id)
    }

    #[test]
    fn deploys_of_a_component_have_their_turns_in_the_order_in_which_they_came() {
        let (mut turns, shop) = (Turns::default(), "shop".parse().expect("a name"));
        assert_eq!(ask(&mut turns, "a", true, 1), None);
        assert_eq!(ask(&mut turns, "b", false, 2).as_deref(), Some("a"));
        assert_eq!(ask(&mut turns, "c", false, 2).as_deref(), Some("a"));
        let other = turns.ask(
            &"blog".parse().expect("a name"),
            &deploy("d", true),
            Mono(2),
        );
        assert_eq!(other, None, "another component");
        turns.end(&shop, "a");
        assert_eq!(ask(&mut turns, "c", false, 3).as_deref(), Some("b"));
        assert_eq!(ask(&mut turns, "b", false, 3), None);
    }

    #[test]
    fn a_deploy_that_is_gone_loses_its_turn_and_one_that_waits_its_place() {
        let mut turns = Turns::default();
        ask(&mut turns, "a", true, 0);
        ask(&mut turns, "b", false, 1);
        assert_eq!(ask(&mut turns, "c", false, 15).as_deref(), Some("a"));
        assert_eq!(ask(&mut turns, "c", false, 16), None, "b left before");
    }
}
