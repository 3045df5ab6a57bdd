//! Tests the rules over time, on facts that are made up.

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Mono;
use maelstrom_model::reason::ProgramOutput;
use maelstrom_observe::events::Entry;
use proptest::prelude::*;
use proptest::sample::select;
use strum::VariantArray as _;

use super::*;

/// The daemon has been running for this many seconds when a test begins.
const UPTIME: u64 = 1000;

fn at(second: u64) -> Wall {
    Wall((UPTIME + second) * 1000)
}

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// A monitor whose components all have a release that can be rolled back.
#[derive(Default)]
struct TestMonitor {
    facts: Facts,
    has_just_started: bool,
    is_baking: bool,
    /// The cause of every problem of a component.
    cause: Option<(ComponentName, Fault)>,
    problems: Vec<ProblemView>,
    symptoms: Symptoms,
}

impl TestMonitor {
    /// Updates the problems, and returns the keys of the open ones.
    fn open_at(&mut self, second: u64) -> Vec<String> {
        self.facts.now = at(second);
        self.facts.is_informed = !self.has_just_started;
        let open = detect(&self.facts, &self.problems, |_| self.is_baking);
        let diagnoses = open.values().map(|found| self.diagnose(found)).collect();
        self.problems = update(&self.facts, &self.problems, diagnoses, &mut self.symptoms);
        let open = self.problems.iter().filter(|view| view.until.is_none());
        open.map(|view| view.key.clone()).collect()
    }

    fn diagnose(&self, found: &LocalProblem) -> Diagnosis {
        let is_component = templates::of(found).0 == "component";
        let mut view = templates::view(found, is_component.then(|| found.subject.clone()));
        view.release = is_component.then(|| ReleaseSummary {
            name: "release 2".to_owned(),
            at: 0,
            rollback: "maelctl rollback shop".to_owned(),
        });
        (
            view,
            if is_component {
                self.cause.clone()
            } else {
                None
            },
        )
    }

    fn get(&self, key: &str) -> &ProblemView {
        let view = self.problems.iter().find(|view| view.key == key);
        view.expect(key)
    }

    fn report(&mut self, kind: ProblemKind, subject: &str, second: u64) {
        let found = problem(kind, subject, at(second), "It broke.".to_owned());
        self.facts.reported.push(found);
    }

    fn log(&mut self, what: EventKind, component: &str, second: u64) {
        let subject = Subject::Component(component.to_owned());
        self.facts.events.push(Arc::new(EventRecord {
            node: NodeId(1),
            name: "n1".to_owned(),
            incarnation: 0,
            number: 0,
            entry: Entry::new(at(second), what, subject, Some(component), "it broke"),
        }));
    }

    fn add_pending(&mut self, kind: ProblemKind, subject: &str, second: u64) {
        let found = problem(kind, subject, at(second), "It is gone.".to_owned());
        self.facts.pending.push(found);
    }
}

fn node_down() -> Fault {
    Fault::NodeDown {
        node: "n2".to_owned(),
        since: at(0),
    }
}

fn faults() -> impl Strategy<Value = Fault> {
    select(vec![
        Fault::BelowMinimum { actual: 0, min: 1 },
        Fault::Missing,
        Fault::Unschedulable("no memory".to_owned()),
        Fault::NoQuorum(vec!["n2".to_owned()]),
        Fault::NodeRemoved("n2".to_owned()),
        node_down(),
        Fault::Moving,
    ])
}

fn reports() -> impl Strategy<Value = Vec<(ProblemKind, &'static str)>> {
    let report = (select(ProblemKind::VARIANTS), select(&["db", "web"][..]));
    prop::collection::vec(report, 0..6)
}

proptest! {
    #[test]
    fn whatever_came_before_each_reported_problem_is_open_once(
        history in prop::collection::vec((0..100u64, reports(), prop::option::of(faults())), 1..20),
    ) {
        let mut monitor = TestMonitor::default();
        let mut second = 0;
        for (elapsed, reports, cause) in history {
            second += elapsed;
            monitor.facts.reported.clear();
            monitor.cause = cause.map(|fault| (name("db"), fault));
            let mut expected = BTreeSet::new();
            for (kind, subject) in reports {
                monitor.report(kind, subject, second);
                expected.insert(format!("{kind}/{subject}"));
            }
            let mut open = monitor.open_at(second);
            open.sort();
            prop_assert_eq!(open, expected.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_pending_condition_is_a_problem_exactly_after_the_grace_period(
        is_baking: bool,
        seconds in prop::collection::btree_set(0..60u64, 1..20),
    ) {
        let mut monitor = TestMonitor { is_baking, ..TestMonitor::default() };
        monitor.add_pending(ProblemKind::Unavailable, "db", 0);
        monitor.add_pending(ProblemKind::Node, "n2", 0);
        for second in seconds {
            let expected = if second < 30 { &[][..] } else { &["node/n2", "unavailable/db"] };
            prop_assert_eq!(monitor.open_at(second), expected);
        }
    }

    #[test]
    fn nothing_is_open_30_seconds_after_the_cluster_has_recovered(
        reports in reports(),
        events in prop::collection::vec(
            select(vec![
                EventKind::Crashed,
                EventKind::OomKilled,
                EventKind::Unhealthy,
                EventKind::RolledBack,
            ]),
            0..6,
        ),
        recovery in 30..300u64,
    ) {
        let mut monitor = TestMonitor::default();
        for (kind, subject) in reports {
            monitor.report(kind, subject, 0);
        }
        for what in events {
            monitor.log(what, "web", recovery);
        }
        monitor.add_pending(ProblemKind::Unavailable, "db", 0);
        prop_assert!(!monitor.open_at(recovery).is_empty());

        monitor.facts = Facts {
            events: monitor.facts.events,
            node_changes: vec![at(recovery)],
            ..Facts::default()
        };
        prop_assert_eq!(monitor.open_at(recovery + 30), [""; 0]);
    }

    #[test]
    fn only_a_problem_without_a_known_cause_suggests_a_rollback(
        cause in prop::option::of(faults()),
        culprit in select(&["db", "web"][..]),
    ) {
        let mut monitor = TestMonitor {
            cause: cause.clone().map(|fault| (name(culprit), fault)),
            ..TestMonitor::default()
        };
        monitor.report(ProblemKind::Errors, "web", 0);
        monitor.open_at(0);
        let view = monitor.get("errors/web");
        prop_assert_eq!(view.release.is_some(), cause.is_none());
        let names_dependency = view.text.starts_with("The component depends on db");
        prop_assert_eq!(names_dependency, cause.is_some() && culprit == "db");
    }
}

#[test]
fn a_problem_keeps_its_start_until_it_is_resolved() {
    let mut monitor = TestMonitor::default();
    for second in [0, 10] {
        monitor.report(ProblemKind::Disk, "n1", second);
        monitor.open_at(second);
        monitor.facts.reported.clear();
    }
    monitor.open_at(20);
    let view = monitor.get("disk/n1");
    assert_eq!(view.since, at(0).0);
    assert_eq!(view.until, Some(at(20).0));
}

#[test]
fn a_restart_resolves_no_problem_that_it_has_not_had_time_to_detect() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Disk, "n1", 0);
    monitor.report(ProblemKind::Errors, "web", 0);
    monitor.add_pending(ProblemKind::Unavailable, "db", 0);
    let all = monitor.open_at(100);

    monitor.facts = Facts {
        node_changes: vec![at(101)],
        ..Facts::default()
    };
    monitor.add_pending(ProblemKind::Unavailable, "db", 101);
    monitor.has_just_started = true;
    assert_eq!(monitor.open_at(102), all);
    monitor.has_just_started = false;
    assert_eq!(monitor.open_at(110), ["errors/web", "unavailable/db"]);
    assert_eq!(monitor.open_at(131), ["unavailable/db"]);
}

#[test]
fn errors_stay_open_while_another_node_may_still_detect_them() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Errors, "web", 0);
    monitor.open_at(30);
    monitor.facts.reported.clear();
    monitor.facts.node_changes.push(at(40));
    assert_eq!(monitor.open_at(69), ["errors/web"]);
    assert_eq!(monitor.open_at(70), [""; 0]);
}

#[test]
fn a_dead_node_is_blamed_for_what_it_takes_down_until_that_had_time_to_recover() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Node, "n2", 0);
    monitor
        .facts
        .faults
        .insert(name("db"), (Mono(0), node_down()));
    monitor.cause = Some((name("db"), node_down()));
    monitor.report(ProblemKind::Errors, "web", 0);
    assert_eq!(monitor.open_at(0), ["errors/web", "node/n2"]);
    let text = &monitor.get("node/n2").text;
    assert!(text.starts_with("It affects db, web. "), "{text}");

    monitor.facts.reported.remove(0);
    monitor.facts.faults.clear();
    monitor.cause = None;
    for (second, is_symptom) in [(59, true), (60, false)] {
        monitor.open_at(second);
        let view = monitor.get("errors/web");
        assert_eq!(view.cause.is_some(), is_symptom);
        assert_eq!(view.release.is_none(), is_symptom);
    }
}

#[test]
fn a_problem_is_planned_only_while_a_move_explains_it() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Crash, "worker", 0);
    for (cause, is_planned) in [
        (Some(Fault::Moving), true),
        (None, false),
        (Some(node_down()), false),
        // It has raised an alert, which a move does not resolve.
        (Some(Fault::Moving), false),
    ] {
        monitor.cause = cause.map(|fault| (name("db"), fault));
        assert_eq!(monitor.open_at(0), ["crash/worker"]);
        assert_eq!(monitor.get("crash/worker").planned, is_planned);
    }
}

#[test]
fn a_crash_is_a_problem_unless_it_is_old_or_superseded() {
    use EventKind::{Crashed, Put, RolledBack, Unhealthy};
    let open = |events: &[(EventKind, u64)]| {
        let mut monitor = TestMonitor::default();
        for (what, second) in events {
            monitor.log(*what, "web", *second);
        }
        monitor.open_at(100).join(" ")
    };
    assert_eq!(open(&[(Crashed, 76)]), "crash/web");
    assert_eq!(open(&[(Crashed, 75)]), "");
    assert_eq!(open(&[(Crashed, 90), (RolledBack, 95)]), "");
    assert_eq!(open(&[(Put, 90), (Crashed, 95)]), "crash/web");
    assert_eq!(open(&[(Unhealthy, 90)]), "");
    assert_eq!(open(&[(Unhealthy, 0), (Unhealthy, 90)]), "unhealthy/web");
    assert_eq!(open(&[(Unhealthy, 0), (Put, 5), (Unhealthy, 90)]), "");
}

#[test]
fn a_bad_release_beside_serving_instances_is_one_resolved_problem() {
    let mut monitor = TestMonitor {
        is_baking: true,
        ..TestMonitor::default()
    };
    monitor.log(EventKind::Crashed, "web", 0);
    assert_eq!(monitor.open_at(1), [""; 0]);

    monitor.is_baking = false;
    monitor.log(EventKind::RolloutFailed, "web", 2);
    monitor.log(EventKind::RolledBack, "web", 3);
    for second in [4, 5] {
        assert_eq!(monitor.open_at(second), [""; 0]);
        assert_eq!(monitor.problems.len(), 1);
        assert_eq!(monitor.get("rollback/web").text, "It broke.");
    }
}

#[test]
fn the_output_of_an_event_stays_out_of_its_problems_text() {
    use EventKind::{Crashed, RolledBack, RolloutFailed, Unhealthy};
    let output = ProgramOutput::new(["hunter2"]);

    for what in [Crashed, Unhealthy, RolloutFailed, RolledBack] {
        let mut monitor = TestMonitor::default();
        monitor.log(what, "web", 0);
        monitor.log(what, "web", 1);
        for record in &mut monitor.facts.events {
            Arc::get_mut(record).expect("one owner").entry.output = output.clone();
        }
        monitor.open_at(2);

        let [view] = &monitor.problems[..] else {
            panic!("{what}: {:?}", monitor.problems)
        };
        assert!(view.output == output && !view.text.contains("hunter2"));
    }
}

#[test]
fn only_resolved_problems_are_limited_in_number_and_age() {
    let mut monitor = TestMonitor::default();
    for node in 0..RESOLVED_MAX + 50 {
        monitor.report(ProblemKind::Disk, &format!("n{node}"), 0);
    }
    assert_eq!(monitor.open_at(0).len(), RESOLVED_MAX + 50);
    monitor.facts.reported.truncate(1);
    monitor.open_at(1);
    assert_eq!(monitor.problems.len(), RESOLVED_MAX + 1);

    // Time alone expires nothing, because the clock may have jumped.
    let later = RESOLVED_RETENTION.as_secs() + 1;
    monitor.open_at(later);
    assert_eq!(monitor.problems.len(), RESOLVED_MAX + 1);
    monitor.facts.reported.clear();
    monitor.open_at(later);
    assert_eq!(monitor.problems.len(), 1);
}

#[test]
fn a_crash_explains_the_errors_and_missing_instances_of_its_own_component() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Errors, "web", 0);
    monitor.report(ProblemKind::Errors, "api", 0);
    monitor.report(ProblemKind::Unavailable, "web", 0);
    monitor.report(ProblemKind::Crash, "web", 0);
    let effects_at = |monitor: &mut TestMonitor, second| {
        monitor.open_at(second);
        ["errors/web", "errors/api", "unavailable/web"].map(|key| monitor.get(key).cause.is_some())
    };
    assert_eq!(effects_at(&mut monitor, 1), [true, false, true]);

    monitor.facts.reported.pop();
    assert_eq!(effects_at(&mut monitor, 2), [true, false, false]);
    assert_eq!(effects_at(&mut monitor, 40), [false; 3]);
}

#[test]
fn a_dead_docker_explains_the_crashes_and_errors_on_its_node() {
    let mut monitor = TestMonitor::default();
    monitor.report(ProblemKind::Docker, "n2", 0);
    monitor.report(ProblemKind::Crash, "web", 0);
    monitor.report(ProblemKind::Errors, "web", 0);
    monitor.cause = Some((name("web"), Fault::DockerDown("n2".to_owned())));
    monitor.open_at(1);

    let causes = ["docker/n2", "crash/web", "errors/web"].map(|key| {
        monitor
            .get(key)
            .cause
            .as_ref()
            .and_then(|cause| cause.kind.known())
    });
    let docker = Some(ProblemKind::Docker);
    assert_eq!(causes, [None, docker, docker]);
    let text = &monitor.get("docker/n2").text;
    assert!(text.starts_with("It affects web. "), "{text}");
}
