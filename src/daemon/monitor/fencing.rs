//! Reports this node's closed boot gate and its diverged volume copies.

use super::Monitor;
use crate::base::clock::Clock;
use crate::model::alert::{LocalProblem, ProblemKind};
use crate::model::event_kind::EventKind;
use crate::model::volume_restore::BootGate;
use crate::observe::events::Subject;

impl Monitor {
    pub(super) fn fencing_problems(&self) -> Vec<LocalProblem> {
        let (me, node) = (self.view.me(), &self.name);
        let problem = |kind, text| LocalProblem {
            kind,
            subject: node.to_string(),
            since: Clock::wall(),
            text,
        };
        let volumes = self
            .view
            .status()
            .nodes
            .get(&me)
            .map(|info| info.volumes.clone());
        let (definitions, mut problems) = (self.catalog.read(), Vec::new());
        if self.view.boot_gate() == BootGate::Fenced
            && (definitions.node_bindings.by_node().contains_key(&me)
                || !definitions.volume_claims.on(me).is_empty())
        {
            let text = format!(
                "The node will not start components with volumes until it has synced with a majority of \
                 nodes, because its volumes may have been restored elsewhere. Start the other nodes. \
                 If they are permanently lost and no volume was restored, run `maelctl node unfence {node}`."
            );
            problems.push(problem(ProblemKind::Fenced, text));
        }
        let diverged = Vec::from_iter(volumes.into_iter().flatten().filter(|volume| {
            let last = definitions.volume_moves.get(volume);
            last.is_some_and(|last| last.diverged.contains(&me))
        }));
        if let Some(first) = diverged.first() {
            let text = format!(
                "This node's diverged copy of volume {} may contain writes missing from the volume \
                 restored on another node. On this node, `docker volume inspect {first}` shows its \
                 directory. Copy what you need, then delete it with `maelctl volume rm {first} --on {node}`.",
                diverged.join(", ")
            );
            problems.push(problem(ProblemKind::DivergedVolume, text));
        }
        problems
    }

    /// Logs a newly opened problem if it concerns fencing.
    pub(super) fn log_fencing(&self, problem: &LocalProblem) {
        if matches!(
            problem.kind,
            ProblemKind::Fenced | ProblemKind::DivergedVolume
        ) {
            tracing::warn!(kind = %problem.kind, detail = problem.text, "this node is fenced or its copy of a volume has diverged from the active copy");
            let (subject, text) = (
                Subject::Node(problem.subject.clone()),
                problem.text.trim_end_matches('.'),
            );
            self.event_log.note(EventKind::Fenced, subject, None, text);
        }
    }
}
