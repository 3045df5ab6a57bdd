//! Moves of volumes: begun and watched through any node, which asks the node that has the volume.

use std::sync::Arc;

use axum::extract::State;

use super::{Answer, ApiContext, Context};
use crate::admin::api::{ApiError, Code, MoveQuery, MoveState, MoveView};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::NodeId;
use crate::daemon::agent::moves::source;
use crate::daemon::rpc::request::PeerRequest;
use crate::model::Component;
use crate::model::component::Home;
use crate::model::volume_move::Stage;
use crate::placement::scheduler;
use crate::registry::rows::homes::Group;

/// Begins to move a volume to another node, with the components that mount it and their other volumes.
/// The move goes on after the answer. It is no error if the volume is on that node, or on its way there.
#[utoipa::path(
    post,
    path = "/v1/volumes/{name}/move",
    params(MoveQuery),
    responses((status = 200, body = MoveView))
)]
pub(super) async fn move_volume(
    State(context): Context,
    Name(name): Name<String>,
    Query(query): Query<MoveQuery>,
) -> Answer<MoveView> {
    let node = query.node.parse();
    let node = node.map_err(|error| ApiError::invalid(format!("node: {error}")))?;
    let (target, _) = context.find_node(&node).await?;
    let to = target.id.parse().map_err(|_| super::stopping())?;
    let (_, from) = context.movable(&name)?;
    if from == context.node {
        return context.begin_move(&name, to).await.map(Json);
    }
    let request = PeerRequest::MoveVolume(name.clone(), to);
    let is_alive = context.view.status().nodes.contains_key(&from);
    let answer = if is_alive {
        context.ask_node(from, &request).await
    } else {
        None
    };
    let answer = answer.and_then(|answer| serde_json::from_slice::<Result<_, _>>(&answer).ok());
    answer
        .unwrap_or_else(|| Err(context.unanswered(&name, from, is_alive)))
        .map(Json)
}

/// Shows the last move of a volume.
#[utoipa::path(get, path = "/v1/volumes/{name}/move", responses((status = 200, body = MoveView)))]
pub(super) async fn get_move(
    State(context): Context,
    Name(name): Name<String>,
    _: Query<()>,
) -> Answer<MoveView> {
    let last = context.catalog.read().volume_moves.get(&name).cloned();
    // Only the source knows how much it has sent.
    if let Some(last) = last.filter(|last| last.from != context.node) {
        let request = PeerRequest::VolumeMove(name.clone());
        let answer = context.ask_node(last.from, &request).await;
        let view = answer.and_then(|answer| serde_json::from_slice::<MoveView>(&answer).ok());
        if let Some(view) = view.filter(|view| view.number >= last.number) {
            return Ok(Json(view));
        }
    }
    let view = context.move_view(&name).map(Json);
    view.ok_or_else(|| ApiError::new(Code::NotFound, format!("volume {name} was never moved")))
}

impl ApiContext {
    /// Begins a move from this node.
    pub(super) async fn begin_move(&self, name: &str, to: NodeId) -> Result<MoveView, ApiError> {
        let refused = |why: String| {
            ApiError::new(
                Code::Conflict,
                format!("volume {name} was not moved: {why}"),
            )
        };
        let (group, from) = self.movable(name)?;
        let last = self.catalog.read().volume_moves.get(name).cloned();
        let target = self.homes.name(to);
        match last.filter(|last| last.is_under_way()) {
            Some(last) if last.to == to => {}
            Some(last) => {
                let other = self.homes.name(last.to);
                return Err(refused(format!("it is on its way to node {other}")));
            }
            None if from == to => {
                return Ok(self.view_of(&group, 0, (from, to), MoveState::Done));
            }
            None if from != self.node => {
                return Err(refused("it has just moved; try again".to_owned()));
            }
            None => {
                let mut peers = self.cluster.live_peers().into_iter();
                let peer = peers.find(|peer| peer.node == to);
                let peer = peer.ok_or_else(|| refused(format!("node {target} is not alive")))?;
                for component in group.components.values() {
                    self.check_fit(component, to, &target).map_err(refused)?;
                }
                let begun = source::begin(&self.services, group, peer).await;
                begun.map_err(refused)?;
            }
        }
        self.move_view(name).ok_or_else(super::stopping)
    }

    /// The last move of a volume, as far as this node knows.
    pub(super) fn move_view(&self, name: &str) -> Option<MoveView> {
        let (last, group) = {
            let definitions = self.catalog.read();
            let last = definitions.volume_moves.get(name)?.clone();
            (last, definitions.group([name.to_owned()]))
        };
        let bytes = self.moves.sent(name);
        let is_stalled = !self.view.status().nodes.contains_key(&last.from);
        let state = match last.stage {
            Stage::Preparing | Stage::Copying if is_stalled => MoveState::Stalled,
            Stage::Preparing => MoveState::Preparing,
            Stage::Copying if bytes == Some(0) => MoveState::Stopping,
            Stage::Copying => MoveState::Copying,
            Stage::Failed | Stage::Done if bytes.is_some() => MoveState::Copying,
            Stage::Failed => MoveState::Failed,
            Stage::Done => MoveState::Done,
        };
        Some(MoveView {
            bytes: bytes.filter(|bytes| *bytes > 0),
            problem: last.problem,
            ..self.view_of(&group, last.number, (last.from, last.to), state)
        })
    }

    fn view_of(
        &self,
        group: &Group,
        number: u64,
        (from, to): (NodeId, NodeId),
        state: MoveState,
    ) -> MoveView {
        MoveView {
            number,
            state,
            from: self.homes.name(from),
            to: self.homes.name(to),
            volumes: group.volumes.iter().cloned().collect(),
            components: group.components.keys().map(ToString::to_string).collect(),
            bytes: None,
            problem: None,
        }
    }

    /// What moves with a volume, and the node that has it.
    fn movable(&self, name: &str) -> Result<(Group, NodeId), ApiError> {
        let group = self.catalog.read().group([name.to_owned()]);
        let nodes = Vec::from_iter(group.nodes());
        let (message, hint) = match nodes[..] {
            [node] => return Ok((group, node)),
            [] if group.components.is_empty() => {
                let known = self.volume_users();
                let known = known.keys().map(String::as_str);
                return Err(ApiError::not_found("volume", name, known));
            }
            [] => (
                format!("volume {name} has no home"),
                "its component has not served yet, or has several instances with a volume each",
            ),
            [one, other, ..] => (
                format!(
                    "components on the nodes {} and {} have different volumes with the same name",
                    self.homes.name(one),
                    self.homes.name(other)
                ),
                "`maelctl volume ls` lists them; only a volume with a name of its own can move",
            ),
        };
        Err(ApiError::new(Code::Conflict, message).hint(hint))
    }

    /// Whether a component could run on a node if that were its home.
    fn check_fit(&self, component: &Component, node: NodeId, name: &str) -> Result<(), String> {
        if component.named_node().is_some() && component.writes_to_host() {
            let name = &component.name;
            return Err(format!("{name} also keeps data in a folder of its node"));
        }
        let mut moved = component.clone();
        moved.home = Some(Arc::new(Home {
            node,
            name: name.to_owned(),
            named: None,
            volumes: [].into(),
        }));
        let why = self
            .view
            .placement()
            .refusal(node, &scheduler::needs(&moved));
        why.map_or(Ok(()), |why| {
            Err(format!(
                "{} cannot run there: node {name} {why}",
                component.name
            ))
        })
    }

    fn unanswered(&self, volume: &str, node: NodeId, is_alive: bool) -> ApiError {
        let home = self.catalog.read().homes.having(volume).next();
        let name = home.map(|(_, home)| self.homes.with(|places| places.name_of(&home)));
        let name = name.unwrap_or_else(|| node.to_string());
        let (code, what, hint) = if self.homes.removed.borrow().contains(&node) {
            let hint = "let its machine join again, or restore the volume on another node and run \
                        `maelctl comp set NAME --constraint node=OTHER`";
            (Code::Conflict, "was removed", hint)
        } else if is_alive {
            let hint = "the same command shows whether the move has begun";
            let what = "does not answer or runs an earlier release";
            (Code::Timeout, what, hint)
        } else {
            let hint = "only that node has the data; start it again";
            (Code::Unavailable, "is down", hint)
        };
        let message = format!("volume {volume} is on node {name}, which {what}");
        ApiError::new(code, message).hint(hint)
    }
}
