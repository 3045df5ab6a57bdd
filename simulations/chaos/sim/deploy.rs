//! Deploys that run a job first, one at a time for each component: asks the nodes as
//! `src/daemon/api/deploys.rs` does, and `rollout::Turns` decides.

use std::time::Duration;

use maelstrom::base::id::ComponentName;
use maelstrom::base::time::Mono;
use maelstrom::deploy::{Deploy, Turns};

use super::machine::SETTLED;
use super::process::Process;
use super::wire::{Ask, Waits};
use super::world::{Machine, Todo, World};
use crate::net::Host;

/// How often a deploy asks again for its turn.
const AGAIN: Duration = Duration::from_secs(1);

/// How often one says that it still runs its job.
const KEEP: Duration = Duration::from_secs(3);

/// How long a client waits for its turn.
const PATIENCE: Duration = Duration::from_secs(20);

/// A deploy on the node to which it came.
#[derive(Debug, Clone)]
pub struct Deploying {
    component: ComponentName,
    deploy: Deploy,
    takes: Duration,
    /// When the job ends, or the client gives up.
    until: Mono,
    /// How many nodes were asked and have not answered, and whether others are asked afterwards.
    open: usize,
    asks_others: bool,
    has_to_wait: bool,
}

impl World {
    pub fn deploy(&mut self, host: Host, component: ComponentName, takes: Duration) {
        self.count += 1;
        let (now, id) = (self.now(host), format!("deploy-{}", self.count));
        let Some(process) = self.process(host).filter(|process| !process.stops) else {
            return;
        };
        let deploy = Deploy {
            id: id.clone(),
            job: component.clone(),
            node: process.id.to_string(),
            since: now.wall,
            is_running: false,
        };
        let deploying = Deploying {
            component,
            deploy,
            takes,
            until: now.mono.after(PATIENCE),
            open: 0,
            asks_others: false,
            has_to_wait: false,
        };
        process.deploys.insert(id.clone(), deploying);
        self.ask_for_turn(host, &id);
    }

    /// Begins to ask all nodes, or tells them that the deploy has ended.
    pub fn ask_for_turn(&mut self, host: Host, id: &str) {
        let now = self.net.now();
        let Some(process) = self.process(host) else {
            return;
        };
        let Some(deploying) = process.deploys.get_mut(id).filter(|one| one.open == 0) else {
            return;
        };
        if now < deploying.until {
            (deploying.asks_others, deploying.has_to_wait) = (true, false);
            return self.ask_round(host, id, 0);
        }
        let Deploying {
            component, deploy, ..
        } = deploying.clone();
        process.deploys.remove(id);
        process.turns.end(&component, id);
        let peers = process.node.membership().live_members();
        let peers: Vec<_> = peers.map(|member| member.peer.node).collect();
        for peer in peers {
            let ask = Ask::Turn(component.clone(), deploy.clone(), true);
            self.ask(host, peer, ask, Waits::Turn(id.to_owned()));
        }
    }

    fn ask_round(&mut self, host: Host, id: &str, round: usize) {
        let now = self.net.now();
        let Some(process) = self.process(host) else {
            return;
        };
        let peers = process.node.membership().live_members();
        let nodes = peers.map(|member| member.peer.node).chain([process.id]);
        let nodes = &Turns::rounds(nodes.collect())[round];
        let Some(deploying) = process.deploys.get_mut(id) else {
            return;
        };
        deploying.open = nodes.len();
        let (component, deploy) = (deploying.component.clone(), deploying.deploy.clone());
        for node in nodes {
            let me = self.machines[host].id;
            if *node != me {
                let ask = Ask::Turn(component.clone(), deploy.clone(), false);
                self.ask(host, *node, ask, Waits::Turn(id.to_owned()));
            } else if let Some(process) = self.process(host) {
                let before = process.turns.ask(&component, &deploy, now);
                self.turn_answered(host, id, before.is_some());
            }
        }
        if nodes.is_empty() {
            self.turn_asked(host, id);
        }
    }

    /// Handles the answer of a node: whether another deploy comes first.
    pub fn turn_answered(&mut self, host: Host, id: &str, is_other_first: bool) {
        let process = self.process(host);
        let Some(deploying) = process.and_then(|process| process.deploys.get_mut(id)) else {
            return;
        };
        deploying.open = deploying.open.saturating_sub(1);
        deploying.has_to_wait |= is_other_first;
        if deploying.open == 0 {
            self.turn_asked(host, id);
        }
    }

    /// Continues when all nodes of a round have answered.
    fn turn_asked(&mut self, host: Host, id: &str) {
        let now = self.net.now();
        let process = self.process(host);
        let Some(deploying) = process.and_then(|process| process.deploys.get_mut(id)) else {
            return;
        };
        let is_running = deploying.deploy.is_running;
        if deploying.has_to_wait && !is_running {
            self.seen.note("deploy waited for another");
            return self.later(host, now.after(AGAIN), Todo::Deploys(id.to_owned()));
        }
        if std::mem::take(&mut deploying.asks_others) {
            return self.ask_round(host, id, 1);
        }
        if is_running {
            let next = now.after(KEEP).min(deploying.until.max(now));
            return self.later(host, next, Todo::Deploys(id.to_owned()));
        }
        deploying.deploy.is_running = true;
        deploying.until = now.after(deploying.takes);
        let component = deploying.component.clone();
        self.judge_deploy(host, id, &component);
        self.ask_for_turn(host, id);
    }

    /// Fails the world if another node runs the job of a deploy of the same component.
    fn judge_deploy(&mut self, host: Host, id: &str, component: &ComponentName) {
        let now = self.net.now();
        let is_well = |machine: &Machine| {
            machine.well.is_some_and(|since| now.since(since) > SETTLED) && machine.paused.is_none()
        };
        if self.torn || self.air.loss > 100 || !self.machines.iter().all(is_well) {
            return;
        }
        let runs = |process: &Process| {
            let mut deploys = process.deploys.values();
            deploys.any(|other| {
                let is_other = other.component == *component && other.deploy.id != id;
                is_other && other.deploy.is_running && now < other.until
            })
        };
        let mut processes = self.machines.iter().map(|machine| machine.process.as_ref());
        if let Some(other) = processes.position(|process| process.is_some_and(runs)) {
            let text = format!("{component}: host {host} begins while host {other} runs its job");
            self.fail("deploys of a component have their turns one by one", text);
        }
    }
}
