//! The checks of `maelctl doctor` that cover the whole cluster: its nodes, certificates and problems.

use maelstrom_admin::api::{
    CertificateState, CertificateView, CheckKind, CheckResult, CheckState, NodeState, NodeView,
    Overview, Verdict,
};
use maelstrom_base::id::NodeId;
use maelstrom_model::alert::ProblemKind;

use super::{Diagnose, Finding};
use crate::context::Context;

pub(crate) async fn check_nodes(context: &Context, nodes: &[NodeView]) -> Vec<CheckResult> {
    const RESTART: &str = "run `systemctl status maelstrom` on the node, and check that the cluster UDP port (8374 by default) is open";
    let cluster = &context.cluster;
    let mut responses = cluster.broadcast(cluster.live_nodes(), &Diagnose).await;
    let me = &context.name;
    let is_isolated = cluster.members.load().is_isolated();

    let mut checks = Vec::new();
    for node in nodes {
        let is_replaced = !node.state.is_live()
            && nodes
                .iter()
                .any(|other| other.name == node.name && other.id != node.id);
        let name = if is_replaced { &node.id } else { &node.name };

        let id = node.id.parse::<NodeId>().ok();
        let finding = match id.and_then(|id| responses.remove(&id)) {
            Some(Ok(findings)) => {
                checks.extend(
                    findings
                        .into_iter()
                        .map(|(kind, finding)| finding.about(kind, name)),
                );
                Finding::ok(format!("up at {}", node.peer))
            }
            Some(Err(error)) => {
                Finding::unknown(format!("cannot check the node: {error}"), RESTART)
            }
            // The others may be healthy, so do not suggest removing them.
            None if is_isolated && node.state != NodeState::Left => Finding::failed(
                format!("unreachable from {me}; {me} itself cannot reach a majority of the nodes"),
                &format!(
                    "check the network and firewall of {me} first (UDP port 8374 by default), then run \
                     `maelctl doctor` on another node; if the same check fails there, {}",
                    remedy(ProblemKind::Node)
                ),
            ),
            None => Finding::failed(
                if node.state == NodeState::Left {
                    "the daemon was shut down"
                } else {
                    "the node is down or unreachable"
                },
                &format!(
                    "{RESTART}; if the node is permanently lost, run `maelctl node rm {name}`"
                ),
            ),
        };
        checks.push(finding.about(CheckKind::Node, name));
    }
    checks
}

pub(crate) fn check_certificates(
    views: Vec<CertificateView>,
    has_https: bool,
) -> impl Iterator<Item = CheckResult> {
    views.into_iter().map(move |view| {
        let finding = match (view.state.known(), view.error) {
            (Some(CertificateState::Unused), _) => Finding::skipped("not used by any route"),
            (Some(CertificateState::Missing), _) if !has_https => {
                Finding::skipped("HTTPS is disabled")
            }
            (Some(CertificateState::Valid), None) => Finding::ok(format!(
                "expires at {}",
                view.expires_at.unwrap_or_default()
            )),
            (Some(CertificateState::Ordering), None) => {
                Finding::unknown("not issued yet", "try again in a minute")
            }
            (_, error) => Finding::failed(
                error.unwrap_or_else(|| view.state.to_string()),
                &remedy(ProblemKind::Certificate),
            ),
        };
        finding.about(CheckKind::Certificate, &view.name)
    })
}

/// Adds the open problems that no check has reported, so that the verdict is never better than that
/// of `maelctl status`.
pub(crate) fn add_problems(checks: &mut Vec<CheckResult>, overview: Overview) {
    for problem in overview
        .problems
        .values()
        .filter(|problem| problem.until.is_none())
    {
        let finding = Finding::failed(
            format!("{}. {}", problem.title, problem.output.after(&problem.text)),
            &problem
                .kind
                .known()
                .map_or_else(|| "run `maelctl status`".to_owned(), remedy),
        );
        let kind = problem.kind.to_string();
        match checks
            .iter_mut()
            .find(|check| check.subject == problem.subject && check.check.to_string() == kind)
        {
            Some(check) if check.state == CheckState::Failed => {}
            Some(check) => *check = finding.about(check.check.clone(), &problem.subject),
            None => checks.push(finding.about(CheckKind::Status, &problem.subject)),
        }
    }

    let finding = match overview.health.verdict.known().unwrap_or_default() {
        Verdict::Problems => return,
        Verdict::Healthy => Finding::ok("no problems detected"),
        Verdict::Unknown => {
            Finding::unknown(overview.health.summary, "run `maelctl status` in a minute")
        }
    };
    checks.push(finding.about(CheckKind::Status, "cluster"));
}

fn remedy(kind: ProblemKind) -> String {
    format!("follow the steps in `{}`", kind.runbook_command())
}
