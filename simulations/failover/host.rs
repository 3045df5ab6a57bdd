//! A simulated machine: its disk, its clock, and its replica of the cluster state.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_crdt::{Hlc, Key, Registry, Write, WritePrecondition};
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::release::{Project, ProjectResources, Release, Stage};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::failover::{Facts, Lease};
use maelstrom_model::volume_state::VolumeState;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::components::PutComponent;
use maelstrom_registry::rows::projects::{ProjectRows, ReleaseOwner};
use maelstrom_registry::rows::releases::{ProjectState, ReleaseRows, ReleaseSide};
use maelstrom_registry::rows::{Definitions, ParsedRow, Rows, json_row, volume_claims};
use serde_json::json;

use super::daemon::Daemon;
use super::{DETECTION, DRIFT, Data, LEASE, TICK, World};

pub fn project() -> ProjectName {
    "shop".parse().expect("a name")
}

pub fn component() -> ComponentName {
    "shop-db".parse().expect("a name")
}

/// Two, so that a node can have the row of one but not of the other.
pub fn volumes() -> BTreeSet<String> {
    ["shop_data", "shop_uploads"].map(str::to_owned).into()
}

pub fn id(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}

pub fn index(node: NodeId) -> usize {
    node.0 as usize - 1
}

pub struct Host {
    pub id: NodeId,
    /// The clock's rate, in thousandths.
    rate: u64,
    registry: Registry,
    pub definitions: Definitions,
    /// Counts the changes of the replica.
    version: u64,
    /// The version of each peer that this host has completely.
    merged: BTreeMap<usize, u64>,
    /// The facts of the present replica and lease, which are costly to derive.
    facts: Option<Facts>,
    pub members: BTreeSet<NodeId>,
    pub lease: Option<Lease>,
    pub data: Data,
    pub is_running: bool,
    /// While it is, instances neither start nor stop, except through the watchdog.
    pub is_docker_down: bool,
    /// While it is, a lease can only be ended.
    pub is_disk_full: bool,
    /// While it is, snapshots and restores fail. The daemon and the instances keep running.
    pub is_disk_dead: bool,
    pub is_destroyed: bool,
    pub daemon: Option<Daemon>,
}

impl Host {
    pub fn now(&self, tick: u64) -> Now {
        let elapsed = TICK * (tick * self.rate) as u32 / 1000;
        Now {
            mono: Mono(1).after(elapsed),
            wall: Wall(1).after(elapsed),
        }
    }

    pub fn is_responsive(&self, tick: u64) -> bool {
        let daemon = self.daemon.as_ref();
        daemon.is_some_and(|daemon| daemon.stalled_until <= tick)
    }

    pub fn enforce(&mut self, lease: Option<Lease>) {
        self.lease.clone_from(&lease);
        self.facts = None;
        if let Some(daemon) = &mut self.daemon {
            daemon.failover.handle_enforced(lease);
        }
    }

    pub fn stored_facts(&mut self) -> Facts {
        let facts = self.facts.get_or_insert_with(|| {
            let lease = self.lease.as_ref();
            self.definitions.failover_facts(&project(), self.id, lease)
        });
        Facts {
            members: &self.members - &self.definitions.nodes.removed(),
            ..facts.clone()
        }
    }

    pub fn is_unable(&mut self) -> bool {
        self.is_docker_down && !self.is_running && !self.stored_facts().held.is_empty()
    }

    /// Returns whether the edit was accepted.
    pub fn edit(&mut self, edit: Edit) -> bool {
        let outcome = edit.check(&self.definitions, Wall(1));
        outcome.map(|outcome| self.write(outcome.writes)).is_ok()
    }

    fn write(&mut self, writes: Vec<Write>) {
        let receipt = self.registry.write(writes, Wall(1)).expect("valid writes");
        for change in receipt.changed {
            self.define(&change.key);
        }
    }

    fn define(&mut self, key: &Key) {
        let row = ParsedRow::read(key, self.registry.register(key));
        self.definitions.set(row.expect("a known kind"));
        self.version += 1;
        self.facts = None;
    }

    /// Deploys the project with its data on this host.
    pub fn deploy(&mut self) {
        let doc = json!({"image": "db", "volumes": ["shop_data:/data", "shop_uploads:/uploads"]});
        let put = PutComponent {
            component: Component::parse(&component(), &doc).expect("a component"),
            precondition: WritePrecondition::Any,
            ends_instances: false,
            restarted: None,
            node_binding: Some(NodeBinding {
                node: self.id,
                name: self.id.to_string(),
                named: None,
                volumes: volumes(),
                paths: BTreeSet::new(),
            }),
            is_serving: true,
            reason: ChangeReason::Put,
        };

        let claims = volumes().into_iter().map(|it| (it, VolumeState::Marked));
        assert!(self.edit(put.into()));
        assert!(self.edit(volume_claims::claim(self.id, claims.collect())));
        self.release(Stage::Done, Some(LEASE));
    }

    /// Writes a new release at this stage, with a lease of so many ticks.
    pub fn release(&mut self, stage: Stage, lease: Option<u64>) {
        let last = self.definitions.projects.get(&project()).map(|it| &**it);
        let number = (self.id.0 << 32) | self.version;
        let row = Project {
            release: Release {
                stage,
                ..Release::new(last, number, Wall(1), self.id)
            },
            history: last
                .and_then(Project::in_place)
                .into_iter()
                .cloned()
                .collect(),
            members: ProjectResources {
                components: [component()].into(),
                ..ProjectResources::default()
            },
        };

        let target = ProjectState {
            failover_lease: lease.map(|ticks| TICK * ticks as u32),
            ..ProjectState::default()
        };

        let owner = ReleaseOwner::Project(project());
        let name = ReleaseSide::Target.row_name(&owner, number);
        self.write(vec![
            ReleaseRows::write(&name, Some(json_row(&target))).expect("a key"),
            ProjectRows::write(&owner, Some(json_row(&row))).expect("a key"),
        ]);
    }
}

impl World {
    /// Adds a host, which joins through `seed`.
    pub(super) fn add_host(&mut self, seed: Option<usize>) {
        let host = self.hosts.len();
        let rate = 1000 - DRIFT + self.below(3) * DRIFT;
        self.hosts.push(Host {
            id: id(host),
            rate,
            registry: Registry::restore(id(host), Hlc::default(), []),
            definitions: Definitions::default(),
            version: 0,
            merged: BTreeMap::new(),
            facts: None,
            members: [id(host)].into(),
            lease: None,
            data: Data::default(),
            is_running: false,
            is_docker_down: false,
            is_disk_full: false,
            is_disk_dead: false,
            is_destroyed: false,
            daemon: None,
        });

        self.boot(host);
        if let Some(seed) = seed {
            // The new host is on its seed's side of a partition.
            for (a, b) in self.cuts.clone() {
                if a == seed || b == seed {
                    self.cuts.insert((a + b - seed, host));
                }
            }
            while !self.fetch(host, seed) {}
            let members = self.hosts[seed].members.clone();
            self.hosts[host].members.extend(members);
        }
    }

    /// Updates what a host knows of its peers.
    pub(super) fn gossip(&mut self, host: usize) {
        let tick = self.tick;
        for peer in 0..self.hosts.len() {
            if !self.reaches(host, peer) {
                continue;
            }
            if self.hosts[host].members != self.hosts[peer].members {
                let members = self.hosts[peer].members.clone();
                self.hosts[host].members.extend(members);
            }

            let is_synced =
                peer == host || (!self.congested.contains(&peer) && self.fetch(host, peer));
            let has_given_up = self.hosts[peer]
                .daemon
                .as_ref()
                .is_some_and(|it| it.is_lost);
            let is_unable = has_given_up || self.hosts[peer].is_unable();
            let daemon = self.hosts[host].daemon.as_mut().expect("a daemon");
            if is_unable {
                daemon.heard.remove(&id(peer));
            } else {
                daemon.heard.insert(id(peer), tick);
            }
            daemon.synced.extend(is_synced.then_some(id(peer)));
        }

        let daemon = self.hosts[host].daemon.as_mut().expect("a daemon");
        daemon.heard.retain(|_, at| tick - *at <= DETECTION);
    }

    /// Merges rows of `peer`. Returns whether none was left out.
    fn fetch(&mut self, host: usize, peer: usize) -> bool {
        let version = self.hosts[peer].version;
        if self.hosts[host].merged.get(&peer) == Some(&version) {
            return true;
        }

        let own = &self.hosts[host].registry;
        let rows = self.hosts[peer].registry.registers();
        let different: Vec<_> = rows
            .filter(|(key, register)| own.register(key) != Some(register))
            .map(|(key, register)| (key.clone(), register.clone()))
            .collect();

        let mut is_complete = true;
        for (key, register) in different {
            if self.misfortune(4) {
                is_complete = false;
                continue;
            }
            let host = &mut self.hosts[host];
            let before = host.registry.register(&key).cloned();
            host.registry.merge(key.clone(), register);
            if host.registry.register(&key) != before.as_ref() {
                host.define(&key);
            }
        }

        if is_complete {
            self.hosts[host].merged.insert(peer, version);
        }
        is_complete
    }
}
