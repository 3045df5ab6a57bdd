//! The node of a project, and the earlier ones that may still be running it.
//!
//! A node that is cut off looks like one that is dead. Its project therefore starts on another node, on
//! each side of a partition, but the lost node stays on record. If that turns out to have kept running,
//! it ignores the move and undoes it. Only that node can know, so it decides alone.

use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::{Now, Wall};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_placement::PlacementSummary;
use serde::{Deserialize, Serialize};

use super::{combined_needs, is_project_fixed};
use crate::{ClusterView, Node};

/// Maximum number of lost nodes on record. Those that never return would accumulate.
const LOST_MAX: usize = 16;

/// Where a project's direct services run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectNode {
    pub node: NodeId,
    /// The node's name when it was chosen, for display.
    pub name: String,
    /// The earlier nodes that could not be reached when the project left them, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lost: Vec<LostNode>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LostNode {
    node: NodeId,
    name: String,
    /// When the project was moved away.
    at: Wall,
}

impl ProjectNode {
    /// A choice that no earlier node can undo.
    pub fn new(node: NodeId, name: String) -> Self {
        let lost = Vec::new();
        Self { node, name, lost }
    }

    /// Merges concurrent choices, given newest first. A choice for lack of a node yields to any that
    /// has given up fewer nodes. Among equals the earliest wins, because its copy has run the longest,
    /// whereas the latest deliberate choice does.
    pub fn merge(siblings: impl IntoIterator<Item = Self>) -> Option<Self> {
        siblings.into_iter().reduce(|newer, older| {
            let is_newer_better = newer.lost.is_empty() || newer.lost.len() < older.lost.len();
            if is_newer_better { newer } else { older }
        })
    }

    /// The binding that the project's services inherit.
    pub fn binding(&self) -> NodeBinding {
        NodeBinding {
            node: self.node,
            name: self.name.clone(),
            named: None,
            volumes: Default::default(),
            paths: Default::default(),
        }
    }

    /// Whether an earlier node can still undo this choice.
    pub fn is_provisional(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Whether `node` has yet to say if it kept running the project.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.lost.iter().any(|lost| lost.node == node)
    }

    /// Moves the project's `members` to the node `to`, as [`super::relocate`] has decided.
    #[must_use]
    pub fn moved(
        &self,
        to: Self,
        members: &[&Component],
        placement: &PlacementSummary,
        now: Wall,
    ) -> Self {
        if is_project_fixed(members) {
            return to;
        }

        let mut lost = self.lost.clone();
        if placement.candidates().all(|live| live.id != self.node) {
            lost.push(LostNode {
                node: self.node,
                name: self.name.clone(),
                at: now,
            });
        }

        let earlier = lost.iter().take_while(|it| it.node != to.node).count();
        let lost = lost[earlier.saturating_sub(LOST_MAX)..earlier].to_vec();
        Self { lost, ..to }
    }

    /// Returns the answer of the view's node, if one is [awaited](Self::awaits): it takes the project
    /// back, or gives it up for good.
    pub fn answered(&self, members: &[&Component], view: &ClusterView) -> Option<Self> {
        let me = view.me();
        if !self.awaits(me) {
            return None;
        }

        let may_return = !is_project_fixed(members)
            && view.placement().keeps(me, &combined_needs(members)) == Some(true);
        let project = members
            .iter()
            .find_map(|member| member.locality().project());
        let undone = project.and_then(|project| self.undone(project, view));
        Some(undone.filter(|_| may_return).unwrap_or_else(|| {
            let mut row = self.clone();
            row.lost.retain(|lost| lost.node != me);
            row
        }))
    }

    /// The choice before the project was moved off the view's node, if that has run it ever since.
    fn undone(&self, project: &ProjectName, view: &ClusterView) -> Option<Self> {
        if mutants::is(Mutant::LaterChoiceWins) {
            return None;
        }

        let index = self.lost.iter().position(|it| it.node == view.me())?;
        let LostNode { node, name, at } = self.lost[index].clone();
        let lost = self.lost[..index].to_vec();
        view.has_run_since(project, at)
            .then_some(Self { node, name, lost })
    }
}

impl Node {
    /// The binding by which a service stays here although its project was moved. It bridges the time
    /// until the [answer](ProjectNode::answered) is written, in which the instances would be stopped.
    pub(crate) fn kept_binding(&self, component: &Component) -> Option<Arc<NodeBinding>> {
        let project = component.locality().project()?;
        if component.home.as_ref()?.node == self.me || is_project_fixed(&[component]) {
            return None;
        }

        // The answer may have been written since the component was read.
        let row = self.definitions.project_node(project)?;
        let row = row.undone(project, &self.view).unwrap_or(row);
        (row.node == self.me).then(|| Arc::new(row.binding()))
    }

    /// Notes that instances of these components have outlived the previous daemon.
    pub(crate) fn note_survivors(&mut self, survivors: Vec<ComponentName>, now: Now) {
        if survivors.is_empty() {
            return;
        }
        for name in &survivors {
            if let Some((component, _)) = self.definitions.component(name)
                && let Some(project) = component.locality().project()
            {
                self.view.add_survivor(project.clone());
            }
        }

        let components = self.instances.iter().map(|it| it.component());
        let kept = components.filter(|it| self.kept_binding(it).is_some());
        let kept: Vec<_> = kept.map(|it| it.name.clone()).collect();
        self.handle_changed(kept, now);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::status::NodeInfo;

    fn on(node: u64) -> ProjectNode {
        ProjectNode::new(NodeId(node), format!("n{node}"))
    }

    fn service(mut doc: serde_json::Value) -> Component {
        doc["project"] = "shop".into();
        doc["direct"] = true.into();
        (doc["min"], doc["max"]) = (1.into(), 1.into());
        Component::parse_stored(&"shop-web".parse().unwrap(), &doc, &[]).unwrap()
    }

    /// The view of node 1, in a cluster whose live nodes are numbered up to `count`.
    fn view(count: usize) -> ClusterView {
        let info = NodeInfo {
            name: "n".to_owned(),
            runtime: "docker".to_owned(),
            memory: 1 << 30,
            ..NodeInfo::default()
        };
        ClusterView::of_idle_nodes(vec![info; count])
    }

    /// Moves the project at the time 100, on a side that reaches no node.
    fn lose(from: &ProjectNode, to: u64) -> ProjectNode {
        from.moved(on(to), &[], &PlacementSummary::default(), Wall(100))
    }

    #[test]
    fn a_lost_node_takes_its_project_back_only_if_it_has_kept_running() {
        let web = service(json!({"image": "web"}));
        let moved = lose(&lose(&on(1), 2), 3);
        let view = view(3);

        view.set_started(Wall(50));
        assert_eq!(moved.answered(&[&web], &view), Some(on(1)));
        view.set_started(Wall(150));
        assert_eq!(moved.answered(&[&web], &view), Some(lose(&on(2), 3)));
        assert_eq!(lose(&on(2), 3).answered(&[&web], &view), None);

        // After a restart of the daemon, only the project's own instances count.
        view.add_survivor("blog".parse().unwrap());
        assert_eq!(moved.answered(&[&web], &view), Some(lose(&on(2), 3)));
        view.add_survivor("shop".parse().unwrap());
        assert_eq!(moved.answered(&[&web], &view), Some(on(1)));
    }

    #[test]
    fn a_node_that_takes_a_project_back_still_yields_to_an_earlier_one() {
        let web = service(json!({"image": "web"}));
        let first = lose(&on(2), 1);
        assert_eq!(lose(&first, 3).answered(&[&web], &view(3)), Some(first));
    }

    #[test]
    fn a_project_does_not_return_from_its_data_or_to_a_node_that_it_no_longer_fits() {
        for doc in [
            json!({"image": "db", "max": 1, "volumes": ["data:/data"]}),
            json!({"image": "web", "constraints": ["tier=app"]}),
        ] {
            let answer = lose(&on(1), 2).answered(&[&service(doc)], &view(2));
            assert_eq!(answer, Some(on(2)));
        }
    }

    #[test]
    fn a_move_off_a_live_node_is_final() {
        let placement = view(2).placement();
        assert_eq!(on(1).moved(on(2), &[], &placement, Wall(100)), on(2));
    }

    #[test]
    fn the_record_of_lost_nodes_is_bounded_and_never_names_the_current_one() {
        assert_eq!(lose(&lose(&on(1), 2), 1), on(1));
        let moved = (2..100).fold(on(1), |row, to| lose(&row, to));
        assert_eq!(moved.lost.len(), LOST_MAX);
        assert!(moved.awaits(NodeId(98)));
    }

    #[test]
    fn a_choice_for_lack_of_a_node_displaces_no_concurrent_one() {
        let [second, third] = [2, 3].map(|to| lose(&on(1), to));
        for (newer, older, winner) in [
            (&third, &on(2), &on(2)),
            (&on(2), &third, &on(2)),
            (&third, &second, &second),
            (&on(3), &on(2), &on(3)),
        ] {
            let merged = ProjectNode::merge([newer.clone(), older.clone()]);
            assert_eq!(merged.as_ref(), Some(winner));
        }
    }
}
