//! Applies generated edits to replicas that merge in any order, and checks where the volumes are.
//!
//! The limit in `docs/concepts/guarantees.md` applies: a deployment through a node that has not heard
//! of a volume can create a second one. The replicas must then still agree on what they show.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_crdt::WritePrecondition::Any;
use maelstrom_crdt::{Hlc, Key, Registry};
use maelstrom_deploy::ChangeReason;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::volume_move::{Stage, VolumeAccess};
use maelstrom_model::volume_restore::VolumeRestore;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_model::{Component, Source};
use serde_json::json;

use super::components::{self, PutComponent};
use super::{
    Definitions, ParsedRow, overrides, sources, volume_claims, volume_moves, volume_restores,
};
use crate::edit::Edit;

const NODES: u64 = 3;
const VOLUMES: [&str; 2] = ["data", "uploads"];

struct Replica {
    registry: Registry,
    definitions: Definitions,
}

impl Replica {
    fn define(&mut self, key: &Key) {
        let row = ParsedRow::read(key, self.registry.register(key));
        self.definitions.set(row.expect("a known kind"));
    }
}

/// What really happened to a volume.
#[derive(Debug, Default)]
struct Data {
    /// The node that has the latest data of each restore epoch.
    holders: BTreeMap<u64, NodeId>,
    /// The nodes on which it was created empty.
    origins: BTreeSet<NodeId>,
}

struct Cluster {
    replicas: BTreeMap<NodeId, Replica>,
    data: BTreeMap<&'static str, Data>,
    rng: Rng,
    now: Wall,
    /// The steps so far, for a failure's message.
    steps: Vec<String>,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let replica = |node| Replica {
            registry: Registry::restore(node, Hlc::default(), []),
            definitions: Definitions::default(),
        };
        Self {
            replicas: (1..=NODES)
                .map(NodeId)
                .map(|node| (node, replica(node)))
                .collect(),
            data: BTreeMap::new(),
            rng: Rng::from_seed(seed),
            now: Wall(1),
            steps: Vec::new(),
        }
    }

    fn view(&self, node: NodeId) -> &Definitions {
        &self.replicas[&node].definitions
    }

    /// Returns whether the edit was accepted.
    fn edit(&mut self, node: NodeId, edit: Edit) -> bool {
        self.now.0 += 1;
        let replica = self.replicas.get_mut(&node).expect("a replica");
        let Ok(outcome) = edit.authorized(&replica.definitions, self.now) else {
            return false;
        };
        let receipt = replica
            .registry
            .write(outcome.writes, self.now)
            .expect("valid writes");
        for change in receipt.changed {
            replica.define(&change.key);
        }
        true
    }

    /// Sends all rows in a random order, and reads the components in between, which caches them.
    fn merge(&mut self, from: NodeId, to: NodeId) {
        let theirs = self.replicas[&from].registry.registers();
        let mut rows: Vec<_> = theirs
            .map(|(key, register)| (key.clone(), register.clone()))
            .collect();
        rows.sort_by_cached_key(|_| self.rng.next_u64());
        let replica = self.replicas.get_mut(&to).expect("a replica");
        for (key, register) in rows {
            if replica.registry.register(&key) != Some(&register) {
                replica.registry.merge(key.clone(), register);
                replica.define(&key);
                replica.definitions.components().for_each(drop);
            }
        }
    }

    /// Deploys a component through `node`. A volume that is new to it is created on `target`.
    fn deploy(&mut self, node: NodeId, name: &ComponentName, volume: &'static str, target: NodeId) {
        let doc =
            json!({"image": format!("app:{}", self.now.0), "volumes": [format!("{volume}:/data")]});
        let component = Component::parse(name, &doc).expect("a component");

        let bindings = &self.view(node).node_bindings;
        let home = match bindings.of(&component) {
            Some(binding) => binding.node,
            // A plan refuses a volume that it finds on several nodes.
            None if bindings.having(volume).next().is_some() => return,
            None => {
                let data = self.data.entry(volume).or_default();
                data.origins.insert(target);
                data.holders.entry(0).or_insert(target);
                target
            }
        };
        let binding = NodeBinding {
            node: home,
            name: home.to_string(),
            named: None,
            volumes: [volume.to_owned()].into(),
            paths: BTreeSet::new(),
        };

        let is_bound = self.view(node).node_bindings.own(name) == Some(&binding);
        let put = PutComponent {
            component,
            precondition: Any,
            ends_instances: false,
            restarted: None,
            node_binding: (!is_bound).then_some(binding),
            is_serving: true,
            reason: ChangeReason::Put,
        };

        if self.edit(node, put.into()) {
            let doc = json!({"component": name, "http": {"host": format!("{name}.test")}});
            let source = Source::parse(&name.as_str().parse().expect("a name"), &doc);
            self.edit(node, sources::put(source.expect("a source"), Any));
            self.edit(
                node,
                volume_claims::claim(home, [(volume.to_owned(), VolumeState::Marked)].into()),
            );
        }
    }

    /// The target follows each stage, and the source may give up before the last.
    fn move_volume(&mut self, from: NodeId, volume: &'static str, to: NodeId) {
        if from == to
            || volume_restores::owners(self.view(from), volume) != [from].into()
            || !self.edit(
                from,
                volume_moves::begin([volume.to_owned()].into(), from, to),
            )
        {
            return;
        }

        let last = self
            .view(from)
            .volume_moves
            .get(volume)
            .expect("a move")
            .clone();
        let mut is_done = true;
        for stage in [Stage::Preparing, Stage::Copying] {
            self.merge(from, to);
            let is_followed =
                self.view(to).volume_moves.get(volume) == self.view(from).volume_moves.get(volume);
            let numbers = [(volume.to_owned(), last.number)].into();
            is_done = is_done
                && is_followed
                && self.rng.below(8) > 0
                && self.edit(from, volume_moves::advance(numbers, stage, to.to_string()));
        }

        if is_done {
            self.data
                .entry(volume)
                .or_default()
                .holders
                .insert(last.epoch, to);
        }
        self.repair(from);
    }

    /// `node` and `voter` are a majority.
    fn restore(&mut self, node: NodeId, volume: &'static str, voter: NodeId) {
        self.merge(voter, node);
        let owners = volume_restores::owners(self.view(node), volume);
        if node == voter || owners.len() != 1 {
            return;
        }
        let base = volume_restores::epochs(self.view(node), &[volume.to_owned()].into());
        let owners = owners
            .into_iter()
            .map(|owner| (volume.to_owned(), owner))
            .collect();
        let restore = VolumeRestore::new(node, base, owners, false);
        assert!(self.edit(node, volume_restores::propose(&restore)));
        assert!(self.edit(
            node,
            volume_restores::commit(&restore, node, node.to_string(), Default::default())
        ));
        self.data
            .entry(volume)
            .or_default()
            .holders
            .insert(restore.epoch(), node);
        self.merge(node, voter);
    }

    fn repair(&mut self, node: NodeId) {
        if let Some(edit) =
            volume_moves::repair(self.view(node), node, &node.to_string(), "given up")
        {
            assert!(self.edit(node, edit));
        }
    }

    fn step(&mut self) {
        let [node, other] = [(); 2].map(|()| NodeId(1 + self.rng.below(NODES)));
        let volume = VOLUMES[self.rng.below(2) as usize];
        let [name, new_name] = [(); 2].map(|()| -> ComponentName {
            format!("{volume}-{}", self.rng.below(3))
                .parse()
                .expect("a name")
        });

        let step = match self.rng.below(12) {
            0 | 1 => {
                self.deploy(node, &name, volume, other);
                "deploy"
            }
            2 => {
                self.deploy(node, &new_name, volume, other);
                self.edit(node, components::remove(name.clone(), Any));
                "rename"
            }
            3 => {
                self.edit(
                    node,
                    sources::enable(name.as_str().parse().expect("a name"), false),
                );
                self.edit(node, overrides::stop(name.clone(), true));
                "pause"
            }
            4 => {
                self.edit(node, components::remove(name.clone(), Any));
                "remove"
            }
            5..=7 => {
                self.move_volume(node, volume, other);
                "move"
            }
            8 => {
                self.restore(node, volume, other);
                "restore"
            }
            _ => {
                self.merge(node, other);
                "merge"
            }
        };

        self.steps.push(format!(
            "{step} {name} {new_name} on {} with {}",
            node.0, other.0
        ));
    }

    /// Lets all replicas hear of everything, and of the repairs that follow.
    fn settle(&mut self) {
        for round in 0..4 * NODES {
            let node = NodeId(1 + round % NODES);
            self.repair(node);
            self.merge(node, NodeId(1 + (round + 1) % NODES));
        }
    }
}

/// Each component with its node, as one replica shows them.
fn placed(definitions: &Definitions) -> Vec<Component> {
    definitions
        .components()
        .map(|entry| Component::clone(&entry.value))
        .collect()
}

#[test]
fn merged_replicas_agree_on_each_volume_and_place_components_with_their_data() {
    let mut relocated = 0;
    let mut conflicts = 0;
    for seed in 0..300 {
        let mut cluster = Cluster::new(seed);
        if seed % 3 > 0 {
            cluster.deploy(
                NodeId(1),
                &"data-0".parse().expect("a name"),
                "data",
                NodeId(1),
            );
            cluster.settle();
        }
        for _ in 0..5 + seed / 10 {
            cluster.step();
        }
        cluster.settle();

        let case = format!("seed {seed}: {:#?}", cluster.steps);
        let restarted = Definitions::of(&cluster.replicas[&NodeId(1)].registry);
        for Replica { definitions, .. } in cluster.replicas.values() {
            assert!(placed(definitions) == placed(&restarted), "{case}");
            assert_eq!(
                volume_moves::ownership_digest(definitions),
                volume_moves::ownership_digest(&restarted),
                "{case}"
            );
        }

        for (volume, data) in &cluster.data {
            let owners = volume_restores::owners(&restarted, volume);
            if data.origins.len() > 1 {
                // Several owners are what snapshots and restores report as a name conflict.
                conflicts += u32::from(owners.len() > 1);
                assert!(!owners.is_empty(), "{volume}, {case}");
                continue;
            }

            let (_, holder) = data.holders.last_key_value().expect("an epoch");
            relocated += u32::from(!data.origins.contains(holder));
            assert_eq!(owners, [*holder].into(), "{volume}, {case}");
            for user in restarted.users(volume) {
                let component = &restarted.component(&user).expect("a user").value;
                assert_eq!(
                    component.home.as_ref().map(|home| home.node),
                    Some(*holder),
                    "{user}, {case}"
                );
                assert!(
                    component
                        .moves
                        .iter()
                        .all(|last| last.access(*holder) == VolumeAccess::Open),
                    "{user}, {case}"
                );
            }
        }
    }

    assert!(relocated > 50 && conflicts > 5, "{relocated}, {conflicts}");
}
