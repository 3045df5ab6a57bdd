//! Checks each safety rule for every combination of facts about the volume `data`, whose copy on
//! node `n1` is to be removed.

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Hlc, Registry};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_registry::rows::components::ComponentRows;
use maelstrom_registry::rows::node_bindings::NodeBindingRows;
use maelstrom_registry::rows::volume_moves::VolumeMoveRows;
use maelstrom_registry::rows::{Rows as _, json_row};
use serde_json::json;
use strum::VariantArray;

use super::*;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

/// The state of the copy on `n1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Target {
    Intact,
    Missing,
    Recreated,
    NodeRemoved,
}

/// What `n2` tells about its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Other {
    None,
    Intact,
    Missing,
    NoResponse,
}

/// How the volume came to its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum History {
    /// By a binding alone, which leaves no record of a copy on the other node.
    Pinned,
    Moved,
    /// It is being moved away again, which the nodes do not report yet.
    Leaving,
}

/// The state of the component `db`, which mounts the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum User {
    Removed,
    Exists,
    /// It has not replicated to `n1` yet.
    New,
    /// A newer version wrote it.
    Unreadable,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    owner: NodeId,
    target: Target,
    other: Other,
    history: History,
    user: User,
}

/// A volume that only `n1` ever had, and whose component was removed.
const UNUSED: Case = Case {
    owner: N1,
    target: Target::Intact,
    other: Other::None,
    history: History::Pinned,
    user: User::Removed,
};

/// The stale copy of a volume that moved to `n2`, where it is in use.
const STALE: Case = Case {
    owner: N2,
    target: Target::Intact,
    other: Other::Intact,
    history: History::Moved,
    user: User::Exists,
};

impl Case {
    fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for owner in [N1, N2] {
            for &target in Target::VARIANTS {
                for &other in Other::VARIANTS {
                    for &history in History::VARIANTS {
                        cases.extend(User::VARIANTS.iter().map(|&user| Self {
                            owner,
                            target,
                            other,
                            history,
                            user,
                        }));
                    }
                }
            }
        }
        cases
    }

    fn definitions(self) -> Definitions {
        let db = "db".parse().unwrap();
        let binding = NodeBinding {
            node: self.owner,
            name: format!("n{}", self.owner.0),
            named: None,
            volumes: ["data".to_owned()].into(),
            paths: [].into(),
        };
        let doc = json!({"image": "db", "volumes": ["data:/data"]});
        let mut doc = Component::parse(&db, &doc).unwrap().to_doc();
        if self.user == User::Unreadable {
            doc["brand_new"] = true.into();
        }
        let component = (self.user != User::Removed).then(|| json_row(&doc));
        let peer = if self.owner == N1 { N2 } else { N1 };
        let arrival = VolumeMove::begin(None, peer, self.owner)
            .unwrap()
            .advanced()
            .advanced();
        let last = match self.history {
            History::Pinned => None,
            History::Moved => Some(arrival),
            History::Leaving => VolumeMove::begin(Some(&arrival), self.owner, peer).ok(),
        };
        let writes = [
            NodeBindingRows::write(&(&db).into(), Some(json_row(&binding))),
            ComponentRows::write(&db, component),
            VolumeMoveRows::write(&"data".to_owned(), last.as_ref().map(json_row)),
        ];
        let mut registry = Registry::restore(NodeId(3), Hlc::default(), []);
        let writes = writes.into_iter().map(Result::unwrap).collect();
        registry.write(writes, Wall(1)).unwrap();
        Definitions::of(&registry)
    }

    fn view(self, node: NodeId) -> VolumeView {
        let components = (self.user != User::New).then(|| "db".to_owned());
        VolumeView {
            name: "data".to_owned(),
            node: format!("n{}", node.0),
            node_id: node.to_string(),
            components: components.into_iter().collect(),
            stale: node != self.owner,
            ..VolumeView::default()
        }
    }

    fn plan(self) -> Result<Removal, ApiError> {
        let volume = VolumeView {
            missing: matches!(self.target, Target::Missing | Target::Recreated),
            recreated: self.target == Target::Recreated,
            node_outage: (self.target == Target::NodeRemoved).then_some(NodeOutage::Removed.into()),
            ..self.view(N1)
        };
        // Neither another volume nor a node that never had this one may affect the decision.
        let mut others = vec![VolumeView {
            name: "logs".to_owned(),
            stale: true,
            missing: true,
            ..self.view(N2)
        }];
        let mut unavailable = BTreeMap::from([(NodeId(4), "n4".to_owned())]);
        match self.other {
            Other::None => {}
            Other::Intact | Other::Missing => others.push(VolumeView {
                missing: self.other == Other::Missing,
                ..self.view(N2)
            }),
            Other::NoResponse => _ = unavailable.insert(N2, "n2".to_owned()),
        }
        plan(&self.definitions(), &volume, &others, &unavailable)
    }

    fn deletes(self) -> bool {
        matches!(self.plan(), Ok(Removal::Delete { .. }))
    }

    /// Whether the binding and the record of the last move are dropped.
    fn unbinds(self) -> bool {
        matches!(
            self.plan(),
            Ok(Removal::Forget { unbind: true } | Removal::Delete { is_last: true })
        )
    }
}

/// Asserts that no case that is `protected` is `harmed`.
#[track_caller]
fn assert_never(protected: impl Fn(&Case) -> bool, harmed: impl Fn(Case) -> bool) {
    let mut cases = Case::all();
    cases.retain(protected);
    assert!(!cases.is_empty());
    for case in cases {
        assert!(!harmed(case), "{case:?}: {:?}", case.plan());
    }
}

#[test]
fn volume_that_a_component_uses_is_neither_deleted_nor_unbound() {
    assert_never(
        |case| case.owner == N1 && case.user != User::Removed,
        |case| case.deletes() || case.unbinds(),
    );
}

#[test]
fn nothing_is_removed_during_a_move_or_for_an_unreadable_component() {
    assert_never(
        |case| case.history == History::Leaving || case.user == User::Unreadable,
        |case| case.plan().is_ok(),
    );
}

#[test]
fn stale_copy_is_kept_if_the_current_volume_is_missing_or_cannot_be_checked() {
    assert_never(
        |case| case.owner == N2 && matches!(case.other, Other::Missing | Other::NoResponse),
        Case::deletes,
    );
}

#[test]
fn removal_of_a_stale_copy_leaves_the_current_volume_bound() {
    assert_never(|case| case.owner == N2, Case::unbinds);
}

#[test]
fn record_of_a_move_outlives_every_stale_copy() {
    assert_never(
        |case| case.history == History::Moved && case.other != Other::None,
        Case::unbinds,
    );
}

#[test]
fn volume_that_its_node_did_not_report_is_only_forgotten() {
    assert_never(
        |case| matches!(case.target, Target::Missing | Target::NodeRemoved),
        Case::deletes,
    );
}

#[test]
fn unused_volume_is_removed_with_its_binding() {
    for (target, removal) in [
        (Target::Intact, Removal::Delete { is_last: true }),
        (Target::Recreated, Removal::Delete { is_last: true }),
        (Target::Missing, Removal::Forget { unbind: true }),
        (Target::NodeRemoved, Removal::Forget { unbind: true }),
    ] {
        for history in [History::Pinned, History::Moved] {
            let case = Case {
                target,
                history,
                ..UNUSED
            };
            assert_eq!(case.plan().as_ref(), Ok(&removal), "{case:?}");
        }
    }
}

#[test]
fn stale_copy_is_deleted_while_the_current_volume_is_in_use() {
    for history in [History::Pinned, History::Moved] {
        let case = Case { history, ..STALE };
        assert_eq!(case.plan(), Ok(Removal::Delete { is_last: false }));
    }
}

#[test]
fn loss_of_a_volume_in_use_can_be_acknowledged() {
    let case = Case {
        target: Target::Missing,
        user: User::Exists,
        ..UNUSED
    };
    assert_eq!(case.plan(), Ok(Removal::Forget { unbind: false }));
}

#[test]
fn refusal_names_the_next_step() {
    let used = |target| Case {
        target,
        user: User::Exists,
        ..UNUSED
    };
    let stale = |other| Case { other, ..STALE };
    let with_stale_copy = Case {
        other: Other::Intact,
        ..UNUSED
    };
    for (case, command) in [
        (used(Target::Intact), "`maelctl comp rm db`"),
        (used(Target::Recreated), "volume accept data --on n1`"),
        (stale(Other::Missing), "`maelctl volume restore data`"),
        (stale(Other::NoResponse), "`maelctl node rm n2`"),
        (with_stale_copy, "`maelctl volume rm data --on n2`"),
    ] {
        let hint = case.plan().unwrap_err().hint.unwrap();
        assert!(hint.contains(command), "{case:?}: {hint}");
    }
}
