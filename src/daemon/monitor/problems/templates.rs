//! The title and the suggested commands of each kind of problem.

use maelstrom_admin::api::ProblemView;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::shell_words;
use maelstrom_model::source::QUEUE_SUFFIX;

use crate::volumes::second_writers::volume_of;

// The commands that several problems suggest, each with its purpose.
const LAST_SNAPSHOT: [&str; 2] = [
    "maelctl volume show {volume}",
    "find the last snapshot before it",
];
const MEMORY: [&str; 2] = [
    "maelctl comp show {}",
    "compare memory usage with the limit",
];
const LOGS: [&str; 2] = ["maelctl logs {component}", "view logs"];
const EXPLAIN: [&str; 2] = ["maelctl explain {}", "explain scaling and placement"];
const SCALE: [&str; 2] = ["maelctl comp show {}", "show scaling limits"];
const INSTANCES: [&str; 2] = ["maelctl ps {}", "list instances"];
const RUNS: [&str; 2] = ["maelctl es show {}", "view run history"];
const RUN: [&str; 2] = ["maelctl es run {}", "trigger a run now"];
const QUEUES: [&str; 2] = ["maelctl es show {}", "show the backlog and errors"];
const CERTIFICATES: [&str; 2] = [
    "maelctl cert ls -o wide",
    "show the error and the next retry",
];
const PROJECT: [&str; 2] = ["maelctl project show {}", "show the project"];
const NODES: [&str; 2] = ["maelctl node ls", "check node status"];
const REMOVE: [&str; 2] = ["maelctl node rm {}", "remove the node if permanently lost"];

/// Describes an open problem that affects `component`.
pub(super) fn view(found: &LocalProblem, component: Option<String>) -> ProblemView {
    let LocalProblem { kind, subject, .. } = found;
    let (what, title, commands) = of(found);
    let fill = |text: &str, word: fn(&str) -> String| {
        text.replace("{component}", component.as_deref().unwrap_or_default())
            .replace("{volume}", &word(volume_of(subject)))
            .replace("{}", &word(subject))
    };
    let commands = commands
        .iter()
        .map(|[line, purpose]| [fill(line, shell_words::quote), fill(purpose, str::to_owned)]);
    let runbook = [kind.runbook_command(), "read the runbook".to_owned()];

    ProblemView {
        key: format!("{kind}/{subject}"),
        kind: (*kind).into(),
        what: what.to_owned(),
        subject: subject.clone(),
        title: fill(title, str::to_owned),
        text: found.text.clone(),
        output: found.output.clone(),
        since: found.since.0,
        until: None,
        cause: None,
        planned: false,
        release: None,
        commands: commands.chain([runbook]).collect(),
        component,
    }
}

/// Returns a problem's subject kind, title and suggested commands. `{}` is a placeholder for the
/// subject.
pub(super) fn of(
    problem: &LocalProblem,
) -> (&'static str, &'static str, &'static [[&'static str; 2]]) {
    match problem.kind {
        ProblemKind::Crash => ("component", "{} is crashing or failing to start", &[LOGS]),
        ProblemKind::Rollback => ("component", "Rollout of {} failed", &[LOGS]),
        ProblemKind::Errors => ("component", "{} is failing", &[LOGS]),
        ProblemKind::Unavailable => ("component", "{} has too few instances", &[EXPLAIN]),
        ProblemKind::LostUpload => (
            "component",
            "No live node has the uploaded code or image of {}",
            &[NODES],
        ),
        ProblemKind::Overloaded => ("component", "{} is overloaded", &[EXPLAIN, SCALE]),
        ProblemKind::Unhealthy => ("component", "{} is failing health checks", &[LOGS]),
        ProblemKind::Outlier => (
            "component",
            "An instance of {} was ejected from load balancing",
            &[LOGS, INSTANCES],
        ),
        ProblemKind::FailedRun => ("source", "The last run of {} failed", &[RUNS, RUN]),
        ProblemKind::MissingRun => ("source", "A scheduled run of {} is overdue", &[RUNS, RUN]),
        ProblemKind::Queue => (
            "source",
            "Queue of {} is backlogged, stuck or unreadable",
            &[QUEUES, LOGS],
        ),
        ProblemKind::DeadLetter if problem.subject.ends_with(QUEUE_SUFFIX) => (
            "queue",
            "Queue {} has dead letters",
            &[
                [
                    "maelctl queue peek {} --dlq -o wide",
                    "show the events and their errors",
                ],
                ["maelctl queue redrive {}", "deliver them again"],
                ["maelctl queue purge {} --dlq", "delete them"],
            ],
        ),
        ProblemKind::DeadLetter => ("source", "{} has dead-lettered messages", &[QUEUES, LOGS]),
        ProblemKind::Listener => (
            "source",
            "{} cannot listen on its TCP port",
            &[["maelctl es ls", "list event sources and ports"]],
        ),
        ProblemKind::Password => (
            "source",
            "Route {} cannot check a password",
            &[["maelctl es show {}", "show the route"]],
        ),
        ProblemKind::OomKill => (
            "component",
            "A process in {} was OOM-killed",
            &[MEMORY, LOGS],
        ),
        ProblemKind::Snapshot if volume_of(&problem.subject) != problem.subject => (
            "volume",
            "Volume {volume} has a second writer",
            &[LAST_SNAPSHOT],
        ),
        ProblemKind::Snapshot => (
            "volume",
            "Snapshots of volume {} are failing, overdue or corrupt",
            &[
                ["maelctl volume show {}", "list snapshots"],
                ["maelctl volume snapshot {}", "retry after fixing the error"],
                [
                    "maelctl volume set {} --every off",
                    "disable snapshots (only if the data is disposable or replicated)",
                ],
            ],
        ),
        ProblemKind::Update => ("project", "Project {} cannot update its images", &[PROJECT]),
        ProblemKind::Failover => ("project", "Project {} cannot fail over", &[PROJECT]),
        ProblemKind::FailedOver => (
            "project",
            "Project {} has failed over",
            &[
                ["maelctl volume ls", "find the copy on the old node"],
                PROJECT,
            ],
        ),
        ProblemKind::Offsite => (
            "backup",
            "The off-site backup is failing, overdue or paused",
            &[["maelctl backup show", "show backup age and errors"]],
        ),
        ProblemKind::Certificate => (
            "certificate",
            "The certificate for {} needs attention",
            &[CERTIFICATES],
        ),
        ProblemKind::Fenced => (
            "node",
            "Node {} is fenced",
            &[
                NODES,
                [
                    "maelctl node unfence {}",
                    "unfence the node (unsafe if its volumes were restored on another node)",
                ],
            ],
        ),
        ProblemKind::DivergedVolume => (
            "node",
            "Node {} has a diverged copy of a volume",
            &[["maelctl volume ls", "list volumes and stale copies"]],
        ),
        ProblemKind::Node => ("node", "Node {} is down", &[NODES, REMOVE]),
        ProblemKind::Docker => ("node", "Docker does not respond on node {}", &[NODES]),
        ProblemKind::Disk => ("node", "Node {} is low on disk space", &[NODES]),
        ProblemKind::Upgrade => (
            "node",
            "Node {} cannot read all of the cluster state",
            &[NODES],
        ),
        ProblemKind::Clock => ("node", "Clock skew detected on node {}", &[NODES]),
    }
}
