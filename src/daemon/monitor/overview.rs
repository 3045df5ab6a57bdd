//! Builds the cluster overview from replicated state and a sample from every node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_admin::api::{
    ComponentSummary, EventSummary, HealthView, InstanceSummary, NodeSummary, Overview,
    ProblemView, ProjectRelease, ProjectSummary, RequestRates, Verdict,
};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::{Mono, Wall, millis};
use maelstrom_deploy::ServicePhase;
use maelstrom_deploy::release::{Project, Release, Stage};
use maelstrom_gossip::State as MemberState;
use maelstrom_io::clock::Clock;
use maelstrom_model::component::Workload;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::source::Trigger;
use maelstrom_observe::events::{EventRecord, Filter};
use maelstrom_observe::health::{Fault, OUTAGE_PERCENT};
use maelstrom_observe::metrics::{MetricCounters, MetricsWindow};

use super::project_status::project_status;
use super::{Monitor, NodeSample};
use crate::releases::status::Service;
use crate::volumes::{failover, status};

/// Number of recent events in the overview.
const RECENT_EVENTS_MAX: usize = 200;

/// Time for the scheduler to react to a change, during which a fault does not affect the verdict.
const SCHEDULING_DELAY: Duration = Duration::from_secs(3);

pub(crate) fn recent_rates(
    samples: &BTreeMap<NodeId, NodeSample>,
    span: MetricsWindow,
) -> BTreeMap<String, RequestRates> {
    let mut all: BTreeMap<&ComponentName, MetricCounters> = BTreeMap::new();
    for (name, counters) in samples.values().flat_map(|sample| &sample.recent) {
        all.entry(name).or_default().add(counters);
    }
    all.into_iter()
        .map(|(name, counters)| (name.to_string(), rates(&counters, span.length())))
        .collect()
}

fn event_summary(record: &EventRecord) -> EventSummary {
    let (what, subject) = record.entry.subject.parts();
    EventSummary {
        at: record.entry.at.0,
        node: record.name.clone(),
        kind: record.entry.what.to_string(),
        what: what.to_owned(),
        subject: subject.to_owned(),
        component: record.entry.component.clone(),
        text: record.entry.text.clone(),
    }
}

fn project_release(release: &Release) -> ProjectRelease {
    let failure = release.stage.failure();
    let failed = failure.and_then(|failure| failure.component.as_ref());
    ProjectRelease {
        number: release.number,
        began: release.began.0,
        in_progress: release.is_open(),
        halted: matches!(release.stage, Stage::Halted(_)),
        problem: failure.map(|failure| failure.text.clone()),
        output: release.stage.output(),
        failed: failed.map(ToString::to_string),
    }
}

/// Whether the last release that ran a job, or failed on it, has run it to its end.
fn has_run(project: &Project, job: &ComponentName) -> bool {
    let has_failed = |release: &Release| {
        let failure = release.stage.failure();
        failure.is_some_and(|it| it.component.as_ref() == Some(job))
    };
    let mut releases = project.releases();
    let last = releases.find(|release| release.ran.contains(job) || has_failed(release));
    last.is_some_and(|release| !has_failed(release))
}

impl Monitor {
    /// Builds the overview of the components whose names pass `is_visible`. Problems and events
    /// without a component are checked as the empty name.
    pub(crate) fn overview(
        &self,
        samples: &BTreeMap<NodeId, NodeSample>,
        is_visible: impl Fn(&str) -> bool,
    ) -> Overview {
        self.update_problems();
        let now = Clock::wall();

        let problem = |view: &ProblemView| match view.until {
            None => (view.key.clone(), view.clone()),
            Some(_) => (format!("{}@{}", view.key, view.since), view.clone()),
        };
        let events = self.context.event_log.read(&Filter::default());
        let events = events[events.len().saturating_sub(RECENT_EVENTS_MAX)..]
            .iter()
            .map(|record| {
                let key = format!(
                    "{:015}-{}-{:09}",
                    record.entry.at.0, record.node, record.number
                );
                (key, event_summary(record))
            });
        let problems = self.problems.borrow().iter().map(problem).collect();
        let old_key_expiry = self.context.catalog.cluster_key.keyring.borrow().deadline();

        let mut overview = Overview {
            at: now.0,
            rotating: old_key_expiry.is_some(),
            node: self.node_name(self.context.cluster.me),
            nodes: self.node_summaries(samples, now),
            rates: recent_rates(samples, MetricsWindow::TenSeconds),
            problems,
            events: events.collect(),
            ..Overview::default()
        };

        for (name, queue) in samples.values().flat_map(|sample| &sample.queues) {
            overview
                .queues
                .entry(name.clone())
                .or_default()
                .add(queue.clone());
        }
        self.add_components(&mut overview, samples, now);

        let projects = (*self.context.catalog.read().projects).clone();
        for (name, project) in &projects {
            let summary = ProjectSummary {
                status: project_status(&self.context, project).into(),
                latest: project_release(&project.release),
                current: project.current().map(project_release),
                failover: failover::status::view(&self.context, name),
                updates: crate::releases::updates::status::view(&self.context.catalog.read(), name),
            };
            overview.projects.insert(name.to_string(), summary);
        }

        let volumes = status::statuses(&self.context).into_iter();
        overview.volumes = volumes
            .filter(|volume| volume.is_enabled)
            .map(|volume| (volume.name, volume.backed_up_at.is_some()))
            .collect();

        restrict(&mut overview, &is_visible);
        for (name, summary) in &mut overview.components {
            let Ok(name) = name.parse() else { continue };
            summary.limit = self.reached_limit(&name);
            summary.unavailable = !matches!(
                self.fault(&name),
                None | Some(Fault::Stopped | Fault::BelowMinimum { actual: 1.., .. })
            );
        }

        overview.health = health(&overview, self.uncertainty(&overview, is_visible));
        overview
    }

    /// The reason why an absence of problems would not prove that the cluster is healthy.
    fn uncertainty(
        &self,
        overview: &Overview,
        is_visible: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let me = &overview.node;
        let now = self.context.clock.now();
        if self.context.cluster.members.load().known.is_joining {
            return Some(format!("node {me} has not joined a cluster yet"));
        }

        let silent: Vec<_> = overview
            .nodes
            .iter()
            .filter(|(_, node)| !node.answered && node.state != MemberState::Left)
            .map(|(name, _)| name.as_str())
            .collect();
        if !silent.is_empty() {
            return Some(format!("no response from node {}", silent.join(", ")));
        }

        if overview.nodes.len() > 1 && self.context.view.current_since(now).is_none() {
            return Some(format!("node {me} is synchronizing with its peers"));
        }

        let faults = self.faults.lock();
        let (name, _) = faults.iter().find(|(name, (since, _))| {
            is_visible(name.as_str()) && now.mono.since(*since) >= SCHEDULING_DELAY
        })?;
        Some(format!("{name} is waiting for an instance to start"))
    }

    fn node_name(&self, node: NodeId) -> String {
        if self.context.cluster.is_name_reused(node) {
            return node.to_string();
        }
        let status = self.context.view.status();
        if status.nodes.contains_key(&node) {
            status.node_name(node)
        } else {
            self.context.cluster.name(node)
        }
    }

    /// Converts a past monotonic time to wall time, truncated to seconds.
    pub(super) fn wall_of(&self, moment: Mono, now: Wall) -> Wall {
        let time = now
            .0
            .saturating_sub(millis(self.context.clock.mono().since(moment)));
        Wall(time - time % 1000)
    }

    fn node_summaries(
        &self,
        samples: &BTreeMap<NodeId, NodeSample>,
        now: Wall,
    ) -> BTreeMap<String, NodeSummary> {
        let members = self.context.cluster.members.load();
        // Nodes known before the restart but not seen since are reported as down.
        let known = members
            .known
            .others
            .iter()
            .map(|node| (*node, (MemberState::Down, self.started)));
        let stopped = members
            .stopped
            .keys()
            .map(|node| (*node, (MemberState::Left, self.started)));
        let seen = members.all.iter().map(|member| {
            (
                member.peer.node,
                (member.state, self.wall_of(member.since, now)),
            )
        });
        let me = (self.context.cluster.me, (MemberState::Alive, self.started));
        let states: BTreeMap<_, _> = known.chain(stopped).chain(seen).chain([me]).collect();

        let mut nodes: Vec<_> = states.into_iter().collect();
        // Sort live nodes last, so they win if two nodes share a name.
        nodes.sort_by_key(|(_, (state, _))| state.is_live());

        let summary = |(node, (state, since)): (NodeId, (MemberState, Wall))| {
            let sample = if state.is_live() {
                samples.get(&node)
            } else {
                None
            };
            let rtt = sample.and_then(|_| self.context.cluster.transport.rtt(node));
            let summary = NodeSummary {
                state: state.into(),
                mode: self.context.catalog.node_mode(node).into(),
                since: since.0,
                answered: sample.is_some(),
                version: sample.map(|sample| sample.version.clone()),
                load: sample.and_then(|sample| sample.load),
                cores: sample.map(|sample| sample.cores),
                memory: sample.and_then(|sample| sample.memory),
                disk: sample.and_then(|sample| sample.disks.data),
                docker_disk: sample.and_then(|sample| sample.disks.docker),
                rtt_ms: rtt.map(|rtt| (rtt.as_secs_f64() * 1e4).round() / 10.0),
                clock_ms: members.peers.get(&node).map(|info| info.clock_offset_ms),
            };
            (self.node_name(node), summary)
        };
        nodes.into_iter().map(summary).collect()
    }

    /// Adds the components with their instances and schedules.
    fn add_components(
        &self,
        overview: &mut Overview,
        samples: &BTreeMap<NodeId, NodeSample>,
        now: Wall,
    ) {
        let (loads, names) = {
            let status = self.context.view.status();
            let names = status
                .nodes
                .keys()
                .map(|node| (*node, status.node_name(*node)));
            (status.loads.clone(), names.collect::<BTreeMap<_, _>>())
        };

        let mut summaries = self.summaries.lock();
        let definitions = self.context.catalog.read();
        let schedules = summaries.schedules(&definitions, now).iter();
        overview.schedules = schedules
            .map(|(name, schedule)| (name.to_string(), schedule.summary.clone()))
            .collect();

        let mut sources = BTreeMap::new();
        for source in definitions.sources.values().map(|entry| &entry.value) {
            sources.entry(&source.component).or_insert(&source.trigger);
        }
        for component in definitions.components().map(|entry| &entry.value) {
            let name = &component.name;
            let Some(revisions) = summaries.revisions(&definitions, name) else {
                continue;
            };

            let mut new = 0;
            let mut all = 0;
            for (node, load) in loads.get(name).into_iter().flatten() {
                for instance in &load.instances {
                    let stays = !matches!(
                        instance.state,
                        InstanceState::Draining | InstanceState::Stopping
                    );
                    all += u32::from(stays);
                    new += u32::from(stays && instance.version == revisions.current);
                    let sample = samples
                        .get(node)
                        .and_then(|sample| sample.instances.get(&instance.id));
                    let (memory, busy) = sample.copied().unwrap_or_default();
                    let summary = InstanceSummary {
                        component: name.to_string(),
                        node: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
                        state: instance.state.into(),
                        started: instance.started,
                        revision: revisions.number_of(&instance.version),
                        memory: (memory > 0).then_some(memory),
                        busy: (busy * 100.0).round() / 100.0,
                    };
                    overview.instances.insert(instance.id.clone(), summary);
                }
            }

            let project = definitions.projects.containing(name);
            let is_migrated = !sources.contains_key(name)
                && component.overrides.rerun.is_none()
                && project.is_some_and(|(_, project)| has_run(project, name));
            let service = Service::read(&definitions, name);
            let phase = service
                .map(|it| it.status(&self.context).phase)
                .unwrap_or_default();
            let summary = ComponentSummary {
                phase: phase.into(),
                kind: component.kind.into(),
                project: project.map(|(project, _)| project.to_string()),
                image: match &component.workload {
                    Workload::Image(image) => Some(image.reference.clone()),
                    Workload::Command(_) => None,
                },
                revision: revisions.number_of(&revisions.current),
                rolling: (new < all).then_some([new, all]),
                source: sources
                    .get(name)
                    .map(|trigger| [trigger.name().to_owned(), address(trigger)]),
                urls: BTreeSet::new(),
                paused_routes: BTreeSet::new(),
                max: component.max_instances.get(),
                stopped: component.overrides.is_stopped,
                asleep: phase == ServicePhase::Asleep,
                completed: phase == ServicePhase::Completed || is_migrated,
                unavailable: false,
                limit: None,
            };
            overview.components.insert(name.to_string(), summary);
        }
    }
}

/// The verdict. `uncertainty` is the reason why problems may be missing from `overview`.
fn health(overview: &Overview, uncertainty: Option<String>) -> HealthView {
    let open = overview
        .problems
        .values()
        .filter(|view| view.until.is_none());
    match (open.count(), recent_errors(overview)) {
        // A problem opens only once failures have lasted, but "healthy" would be wrong until then.
        (0, Some(summary)) => HealthView {
            verdict: Verdict::Unknown.into(),
            summary,
        },
        (count, _) => HealthView::new(count, uncertainty),
    }
}

/// Describes a component whose current error rate would be a problem if it lasted.
fn recent_errors(overview: &Overview) -> Option<String> {
    overview.rates.iter().find_map(|(name, rates)| {
        let percent = (rates.errors / rates.requests * 100.0).round();
        let is_stopped = overview.components.get(name)?.stopped;
        (!is_stopped && percent >= OUTAGE_PERCENT as f64)
            .then(|| format!("{percent}% of requests to {name} failed in the last 10 seconds."))
    })
}

fn restrict(overview: &mut Overview, is_visible: &impl Fn(&str) -> bool) {
    let concerns = |component: Option<&str>| is_visible(component.unwrap_or_default());
    overview.components.retain(|name, _| is_visible(name));
    overview.volumes.retain(|name, _| is_visible(name));
    overview.rates.retain(|name, _| is_visible(name));
    overview
        .instances
        .retain(|_, instance| is_visible(&instance.component));
    overview
        .schedules
        .retain(|_, schedule| is_visible(&schedule.component));
    overview
        .queues
        .retain(|_, queue| is_visible(&queue.component));

    let visible = overview.problems.values();
    let open: BTreeSet<_> = visible
        .filter(|problem| problem.until.is_none() && concerns(problem.component.as_deref()))
        .map(|problem| (problem.kind.to_string(), problem.subject.clone()))
        .collect();
    overview.problems.retain(|_, problem| {
        // An effect that outlasts its cause is all that tells of it.
        let is_explained = problem.cause.as_ref().is_some_and(|cause| {
            problem.until.is_some()
                || open.contains(&(cause.kind.to_string(), cause.subject.clone()))
        });
        concerns(problem.component.as_deref()) && !is_explained
    });

    if !concerns(None) {
        // `is_visible` takes component names, and a project can be named like a foreign component.
        let components = overview.components.values();
        let own: BTreeSet<_> = components
            .filter_map(|summary| summary.project.as_ref())
            .collect();
        overview.projects.retain(|name, _| own.contains(name));
    }
    overview
        .events
        .retain(|_, event| concerns(event.component.as_deref()));
}

/// A short label for a trigger: its address, schedule or queue.
fn address(trigger: &Trigger) -> String {
    match trigger {
        Trigger::Http(http) => match &http.host {
            Some(host) => format!(
                "{host}{}{}",
                http.path.trim_end_matches('/'),
                http.method_label()
            ),
            None => format!("{}{}", http.path, http.method_label()),
        },
        Trigger::Tcp(tcp) => format!("port {}", tcp.listen.map_or(0, u16::from)),
        Trigger::Cron(cron) => cron.expression.clone(),
        Trigger::Sqs(sqs) => sqs
            .queue
            .rsplit(['/', ':'])
            .next()
            .unwrap_or_default()
            .to_owned(),
    }
}

/// Rounds to four decimal places to keep the JSON short.
pub(crate) fn short(number: f64) -> f64 {
    (number * 1e4).round() / 1e4
}

pub(crate) fn rates(counters: &MetricCounters, length: Duration) -> RequestRates {
    let quantile_ms = |quantile| short(counters.times.quantile(quantile).as_secs_f64() * 1e3);
    RequestRates {
        requests: counters.requests() as f64 / length.as_secs_f64(),
        errors: counters.errors() as f64 / length.as_secs_f64(),
        p50_ms: quantile_ms(0.5),
        p95_ms: quantile_ms(0.95),
        cold_starts: counters.cold_starts,
        in_flight: counters.peak.in_flight,
        waiting: counters.peak.waiting,
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_model::component::Kind;
    use proptest::prelude::*;

    use super::*;

    /// The health of components with these numbers of successful and failed requests in 10 seconds.
    fn health_of(traffic: &[(u32, u32)], stopped: bool) -> HealthView {
        let mut overview = Overview::default();
        for (index, (succeeded, failed)) in traffic.iter().enumerate() {
            let summary = ComponentSummary {
                phase: ServicePhase::Ready.into(),
                kind: Kind::Service.into(),
                project: None,
                image: None,
                revision: 1,
                rolling: None,
                source: None,
                urls: BTreeSet::new(),
                paused_routes: BTreeSet::new(),
                max: 1,
                stopped,
                asleep: false,
                completed: false,
                unavailable: false,
                limit: None,
            };
            let rates = RequestRates {
                requests: f64::from(succeeded + failed) / 10.0,
                errors: f64::from(*failed) / 10.0,
                ..RequestRates::default()
            };
            overview.components.insert(format!("c{index}"), summary);
            overview.rates.insert(format!("c{index}"), rates);
        }
        health(&overview, None)
    }

    proptest! {
        #[test]
        fn the_verdict_is_healthy_unless_a_quarter_of_the_requests_to_a_component_fail(
            traffic in prop::collection::vec((0..40u32, 0..10u32), 0..4),
        ) {
            let is_failing = |(succeeded, failed): &(u32, u32)| *failed > 0 && failed * 3 >= *succeeded;
            let is_healthy = health_of(&traffic, false).verdict == Verdict::Healthy;
            prop_assert_eq!(is_healthy, !traffic.iter().any(is_failing));
        }
    }

    #[test]
    fn a_quiet_site_that_fails_is_named_beside_a_busy_one_unless_it_was_stopped() {
        let traffic = [(10_000, 0), (1, 2)];
        assert_eq!(
            health_of(&traffic, false).summary,
            "67% of requests to c1 failed in the last 10 seconds."
        );
        assert_eq!(health_of(&traffic, true).verdict, Verdict::Healthy);
    }
}
