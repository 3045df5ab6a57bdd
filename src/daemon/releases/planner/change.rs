//! A planned change to a component, and its wording.

use maelstrom_admin::api::{PlannedAction, PlannedChange};
use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::{Operation, Plan, Restart};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;

use super::planned;

const START_FIRST_ADVICE: &str =
    " (if two versions can run at once, `deploy.update_config.order: start-first` avoids that)";

pub(super) struct Change<'a> {
    pub(super) action: PlannedAction,
    pub(super) name: &'a ComponentName,
    pub(super) fields: Vec<String>,
    pub(super) effect: Effect<'a>,
    /// Whether volumes outlast instances that the change replaces or removes.
    pub(super) keeps_volumes: bool,
}

/// What a change does to the instances of a component.
pub(super) enum Effect<'a> {
    Starts(&'a Component),
    /// Starts a component that an operator has stopped.
    Resumes(&'a Component),
    RunsJob,
    Restarts(&'a Restart),
    RemainsStopped,
    KeepsRunning,
    /// Replaces the only instance stop-first.
    Interrupts {
        service: &'a str,
        seconds: Option<u64>,
        could_start_first: bool,
    },
    /// Replaces this many instances, one at a time.
    Replaces(usize),
    /// Replaces this many instances, all those of a node at once.
    ReplacesByNode(usize),
    Stops,
}

impl<'a> Change<'a> {
    pub(super) fn new(action: PlannedAction, name: &'a ComponentName, effect: Effect<'a>) -> Self {
        Self {
            action,
            name,
            fields: Vec::new(),
            keeps_volumes: action == PlannedAction::Remove,
            effect,
        }
    }

    pub(super) fn render(self, steps: &Plan) -> PlannedChange {
        let mut stopped = steps.forward.components(Operation::Stop);
        let hands_over = stopped.any(|name| name == self.name);
        let mut text = self.effect.render(hands_over);
        if self.keeps_volumes {
            text.push_str("; volumes are kept");
        }
        if hands_over {
            text.push_str("; stops before a volume, port, address or name changes hands");
        }
        PlannedChange {
            fields: self.fields,
            keeps_instances: matches!(self.effect, Effect::KeepsRunning) && !hands_over,
            ..planned(self.action, "component", self.name, &text)
        }
    }
}

impl<'a> Effect<'a> {
    /// The effect on a component without instances. `runs` is whether the release runs it as a job.
    pub(super) fn of_start(component: &'a Component, runs: bool) -> Self {
        if runs && component.kind == Kind::Job {
            Self::RunsJob
        } else {
            Self::Starts(component)
        }
    }

    fn render(&self, hands_over: bool) -> String {
        match *self {
            Self::Starts(component) => starts(component),
            Self::Resumes(component) => format!("is no longer stopped; {}", starts(component)),
            Self::RunsJob => "runs once, before its dependents are updated".to_owned(),
            Self::Restarts(reason) => format!("restarts, because {reason}"),
            Self::RemainsStopped => "remains stopped".to_owned(),
            Self::KeepsRunning => "no restart needed".to_owned(),
            Self::Interrupts {
                service,
                seconds,
                could_start_first,
            } => {
                let time = match seconds {
                    Some(seconds) => format!("for about {seconds} s"),
                    None => "until the new instance is ready".to_owned(),
                };
                let advice = if could_start_first {
                    START_FIRST_ADVICE
                } else {
                    ""
                };
                format!("replaces the instance; {service} will be unavailable {time}{advice}")
            }
            // A handover stops the old instance first, whatever its update order.
            Self::Replaces(1) if hands_over => "replaces the instance".to_owned(),
            Self::Replaces(1) => "replaces the instance; the new one starts first".to_owned(),
            Self::Replaces(count) => format!("replaces {count} instances, one at a time"),
            Self::ReplacesByNode(count) => format!(
                "replaces {count} instances; on each node, old instances stop before new ones start"
            ),
            Self::Stops => "stops all instances".to_owned(),
        }
    }
}

fn starts(component: &Component) -> String {
    match (component.kind, component.min_instances) {
        (Kind::Job, _) => "does not run during this release".to_owned(),
        _ if component.is_global => "starts one instance on each node".to_owned(),
        (Kind::Worker, 0) => "starts no instances".to_owned(),
        (_, 0) => "starts 1 instance; scales to zero when idle".to_owned(),
        (_, 1) => "starts 1 instance".to_owned(),
        (_, count) => format!("starts {count} instances"),
    }
}
