//! Step-by-step worker tests: node 1 of three owns a schedule that fires every minute.

use maelstrom_base::time::Wall;
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use serde_json::{Value, json};

use super::*;
use crate::history::RunTrigger;

/// Noon on an arbitrary day, in Unix milliseconds.
const NOON: u64 = 1_790_000_000_000 / 86_400_000 * 86_400_000 + 12 * 3_600_000;

/// ID of the run scheduled `second` seconds after noon.
fn id(second: u64) -> RunId {
    RunId {
        planned: Wall(NOON + second * 1000),
        is_manual: false,
    }
}

fn fetched(from: u64, history: RunHistory) -> Input {
    Input::Fetched(Some((NodeId(from), history)))
}

struct WorkerFixture {
    worker: Worker,
    context: WorkerContext,
    /// The run history in the worker's pending write.
    new: Option<RunHistory>,
}

impl WorkerFixture {
    /// A node that has owned the partition since noon.
    fn new(more: Value) -> Self {
        let mut cron = json!({"schedule": "* * * * *", "path": "/"});
        let fields = more.as_object().cloned().expect("an object");
        cron.as_object_mut().expect("an object").extend(fields);
        let name = "s".parse().expect("a name");
        let doc = json!({"component": "c", "cron": cron});
        let Trigger::Cron(cron) = Source::parse(&name, &doc).expect("a source").trigger else {
            panic!("a schedule")
        };
        let me = NodeIncarnation {
            node: NodeId(1),
            incarnation: 1,
        };
        let mut node = Self {
            worker: Worker::new(me, Mono(0), Rng::from_seed(1)),
            context: WorkerContext {
                now: Now::default(),
                history: Some(RunHistory::starting_at(Wall(NOON))),
                members: [(NodeId(2), Some(1)), (NodeId(3), None)].into(),
                sides: Sides {
                    members: [1, 2, 3].map(NodeId).into(),
                    needs: Vec::new(),
                },
                has_rival: false,
                kind: Kind::Service,
                is_stopping: false,
                current_since: Some(Mono(1)),
            },
            new: None,
        };
        let policy = SchedulePolicy::new(&name, &cron).expect("rules");
        assert_eq!(node.at(0, Input::Define(Some(policy))), [""; 0]);
        assert_eq!(node.at(0, Input::Start), ["fetch from 2"]);
        node
    }

    /// Feeds an input at `ms` milliseconds after noon and returns the outputs.
    fn at(&mut self, ms: u64, input: Input) -> Vec<String> {
        self.context.now = Now {
            mono: Mono(ms * 1_000_000),
            wall: Wall(NOON + ms),
        };
        self.worker.handle(input, &self.context);
        let second = |id: RunId| (id.planned.0 - NOON) / 1000;
        let outputs = std::iter::from_fn(|| self.worker.poll_output());
        let texts = outputs.map(|output| match output {
            Output::Call(AsyncOperation::FetchRuns(node)) => format!("fetch from {}", node.0),
            Output::Call(AsyncOperation::Record { new, .. }) => {
                self.new = Some(new);
                "record".to_owned()
            }
            Output::Call(AsyncOperation::Grant(id)) => format!("grant {}", second(id)),
            Output::Call(AsyncOperation::RequestGrant(node, id)) => {
                format!("ask {} for {}", node.0, second(id))
            }
            Output::Send(run) => format!("send {}", second(run.id())),
            Output::Await(run) => format!("await {}", second(run.id())),
            Output::Cancel((id, _)) => format!("cancel {}", second(id)),
            Output::Report { text, .. } => text,
            Output::Release => "release".to_owned(),
        });
        texts.collect()
    }

    /// Completes the pending history write.
    fn recorded(&mut self, ms: u64) -> Vec<String> {
        self.context.history = self.new.take();
        self.at(ms, Input::Recorded(true))
    }

    /// Sets the peers that this node reaches.
    fn reach(&mut self, peers: &[u64]) {
        let peers = peers.iter().map(|peer| (NodeId(*peer), Some(1)));
        self.context.members = peers.collect();
    }

    /// A node that has been cut off since before the first run, which is due by now.
    fn cut_off(more: Value) -> Self {
        let mut node = Self::new(more);
        node.at(10, Input::Fetched(None));
        node.reach(&[]);
        assert_eq!(node.at(60_000, Input::Tick), [""; 0]);
        node
    }

    fn run(&self, second: u64) -> Run {
        let history = self.context.history.as_ref().expect("recorded runs");
        history.run(id(second)).cloned().expect("an open run")
    }
}

#[test]
fn a_run_is_recorded_before_its_time_and_sent_at_its_time() {
    let mut node = WorkerFixture::new(json!({}));
    assert_eq!(node.at(10, Input::Fetched(None)), [""; 0]);
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.at(59_910, Input::NotRecorded), [""; 0]);
    assert_eq!(node.at(60_909, Input::Tick), [""; 0], "it waits a second");
    assert_eq!(node.at(60_910, Input::Tick), ["record"]);
    assert_eq!(node.recorded(60_915), ["send 60"]);
    assert_eq!(node.at(119_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(119_905), [""; 0]);
    assert_eq!(node.worker.poll_timeout(), Some(Mono(120_000_000_000)));
    assert_eq!(node.at(120_000, Input::Tick), ["send 120"]);
}

#[test]
fn unpersisted_run_starts_once_if_no_peer_takes_over() {
    for (more, may_repeat) in [
        (json!({}), true),
        (json!({"delivery": "at-most-once"}), false),
    ] {
        let mut node = WorkerFixture::new(more);
        node.at(10, Input::Fetched(None));
        assert_eq!(node.at(60_000, Input::Tick), ["record"]);
        assert_eq!(node.at(60_010, Input::NotRecorded), [""; 0], "one may");
        assert_eq!(node.at(61_010, Input::Tick), ["record"]);
        let sent = node.at(61_020, Input::NotRecorded);
        assert_eq!(sent == ["send 60"], may_repeat, "{sent:?}");
        if !may_repeat {
            continue;
        }
        // The run and its outcome are persisted once the disk has space.
        assert_eq!(node.at(62_020, Input::Tick), ["record"]);
        assert_eq!(node.at(62_030, Input::NotRecorded), [""; 0]);
        let key = node
            .new
            .as_ref()
            .and_then(|new| new.run(id(60)))
            .expect("an open run")
            .key();
        let ok = Outcome::with_problem(Status::Ok, "");
        assert_eq!(node.at(62_500, Input::Ended(key, ok)), [""; 0]);
        assert_eq!(node.at(63_030, Input::Tick), ["record"]);
        assert_eq!(node.recorded(63_040), [""; 0]);
        let history = node.context.history.as_ref().expect("recorded runs");
        assert_eq!((history.run(id(60)), history.ended().len()), (None, 1));
    }
}

#[test]
fn nothing_is_decided_before_other_nodes_have_sent_their_recorded_runs() {
    let mut node = WorkerFixture::new(json!({"missed": "all"}));
    assert_eq!(node.at(90_000, Input::Tick), [""; 0]);
    let mut theirs = RunHistory::starting_at(Wall(NOON));
    theirs.decided = Wall(NOON + 60_000);
    assert_eq!(node.at(90_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(90_020), [""; 0], "that run is over");
}

#[test]
fn runs_fired_by_peers_during_stall_are_not_refired() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(59_910), [""; 0]);
    // Stall past three scheduled times.
    node.context.current_since = None;
    assert_eq!(node.at(190_000, Input::Tick), [""; 0]);
    assert!(node.worker.poll_timeout() > Some(Mono(190_000_000_000)));
    node.context.current_since = Some(Mono(192_000_000_000));
    assert_eq!(node.at(192_000, Input::Tick), ["fetch from 2"]);
    let mut theirs = node.context.history.clone().expect("recorded runs");
    let ok = Outcome::with_problem(Status::Ok, "");
    theirs.end(&node.run(60), Wall(NOON + 62_000), ok);
    theirs.decided = Wall(NOON + 180_000);
    assert_eq!(node.at(192_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(192_020), [""; 0]);
    assert_eq!(node.at(192_200, Input::Tick), [""; 0], "they are over");
    assert_eq!(node.at(239_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(240_000), ["send 240"]);
}

#[test]
fn run_failed_elsewhere_during_stall_is_not_refired() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(59_910), [""; 0]);
    node.context.current_since = None;
    assert_eq!(node.at(74_000, Input::Tick), [""; 0]);
    node.context.current_since = Some(Mono(76_000_000_000));
    assert_eq!(node.at(76_000, Input::Tick), ["fetch from 2"]);
    let mut theirs = node.context.history.clone().expect("recorded runs");
    let failed = Outcome::with_problem(Status::Failed, "");
    theirs.end(&node.run(60), Wall(NOON + 62_000), failed);
    assert_eq!(node.at(76_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(76_020), [""; 0]);
    assert_eq!(node.at(76_200, Input::Tick), [""; 0]);
}

#[test]
fn stalled_write_does_not_steal_run_from_new_holder() {
    // The result must not depend on node ID order.
    for other in [0, 2].map(NodeId) {
        let mut node = WorkerFixture::new(json!({}));
        node.at(10, Input::Fetched(None));
        assert_eq!(node.at(59_900, Input::Tick), ["record"]);
        node.context.members = [(other, Some(1))].into();
        node.context.sides.members = [NodeId(1), other].into();
        assert_eq!(node.recorded(74_000), [format!("fetch from {}", other.0)]);
        let other = NodeIncarnation {
            node: other,
            incarnation: 1,
        };
        let mut under_way = node.run(60);
        under_way.held = Some((other, Wall(NOON + 63_000)));
        let mut theirs = node.context.history.clone().expect("recorded runs");
        theirs.set(under_way.clone());
        assert_eq!(node.at(74_110, fetched(2, theirs)), ["record"]);
        assert_eq!(node.recorded(74_120), [""; 0]);
        assert_eq!(node.at(74_300, Input::Tick), [""; 0]);
        assert_eq!(node.run(60), under_way);
    }
}

#[test]
fn stall_during_release_forces_fetch_before_send() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(59_910), [""; 0]);
    assert_eq!(node.at(59_920, Input::Stop), [""; 0]);
    node.context.current_since = None;
    assert_eq!(node.at(74_000, Input::Tick), ["release"]);
    node.context.current_since = Some(Mono(76_000_000_000));
    assert_eq!(node.at(76_000, Input::Tick), ["fetch from 2"]);
    // The new owner marked the run lost and restarted it.
    let mut again = node.run(60);
    again.attempt += 1;
    let other = NodeIncarnation {
        node: NodeId(2),
        incarnation: 1,
    };
    again.held = Some((other, Wall(NOON + 70_000)));
    let mut theirs = node.context.history.clone().expect("recorded runs");
    theirs.set(again);
    assert_eq!(node.at(76_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(76_020), [""; 0]);
    assert!(node.worker.is_done(), "the run is the other node's");
}

#[test]
fn a_run_that_ended_elsewhere_is_not_sent_even_if_its_result_is_no_longer_kept() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.recorded(59_910), [""; 0]);
    node.context.current_since = None;
    assert_eq!(node.at(1_790_000, Input::Tick), [""; 0]);
    let mut theirs = node.context.history.clone().expect("recorded runs");
    for second in (60..=1740).step_by(60) {
        let at = id(second).planned;
        let run = Run::new(id(second), RunTrigger::Schedule, at);
        theirs.end(&run, at, Outcome::with_problem(Status::Ok, ""));
        theirs.decided = at;
    }
    assert!(!theirs.is_done(id(60)), "its result is not kept");
    node.context.current_since = Some(Mono(1_791_000_000_000));
    assert_eq!(node.at(1_791_000, Input::Tick), ["fetch from 2"]);
    assert_eq!(node.at(1_791_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(1_791_020), [""; 0]);
}

#[test]
fn disk_stall_forces_fetch_before_send() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    assert_eq!(node.at(59_900, Input::Tick), ["record"]);
    assert_eq!(node.at(62_000, Input::Stop), [""; 0]);
    assert_eq!(node.at(64_000, Input::Tick), ["release"]);
    // The next owner did not receive this node's history write and fired the same scheduled time.
    let mut theirs = node.context.history.clone().expect("recorded runs");
    theirs.decided = Wall(NOON + 60_000);
    assert_eq!(node.recorded(75_000), ["fetch from 2"]);
    let ok = Outcome::with_problem(Status::Ok, "");
    theirs.end(&node.run(60), Wall(NOON + 66_000), ok);
    assert_eq!(node.at(75_010, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(75_020), [""; 0]);
    assert!(node.worker.is_done(), "the run is over");
}

#[test]
fn at_most_once_run_needs_a_majority() {
    let mut node = WorkerFixture::new(json!({"delivery": "at-most-once"}));
    node.at(10, Input::Fetched(None));
    let id = |node: &WorkerFixture, second| node.run(second).id();
    for (second, is_granted) in [(60, true), (120, false)] {
        assert_eq!(node.at(second * 1000, Input::Tick), ["record"]);
        let grant = [format!("grant {second}")];
        assert_eq!(node.recorded(second * 1000), grant);
        let id = id(&node, second);
        let ask = [format!("ask 2 for {second}")];
        assert_eq!(node.at(second * 1000, Input::Vote(id, true)), ask);
        let outputs = node.at(second * 1000, Input::Vote(id, is_granted));
        if is_granted {
            assert_eq!(outputs, ["send 60"]);
            continue;
        }
        assert!(outputs[0].ends_with(
            "1 of the 2 nodes required for at-most-once delivery granted the lock for this run; check for unreachable nodes"
        ));
        assert_eq!(outputs[1], "record");
        node.recorded(second * 1000);
    }

    // The peers are asked even if this node refuses.
    assert_eq!(node.at(180_000, Input::Tick), ["record"]);
    node.recorded(180_000);
    let refused = |node: &WorkerFixture| Input::Vote(id(node, 180), false);
    assert_eq!(node.at(180_000, refused(&node)), ["ask 2 for 180"]);
    let outputs = node.at(180_000, refused(&node));
    assert!(
        outputs[0].contains("skipped: no quorum: 0 of the"),
        "{outputs:?}"
    );
}

#[test]
fn run_is_lost_immediately_if_holder_is_down_and_after_timeout_if_unknown() {
    for (holder, is_lost_at) in [(2, None), (3, Some(10)), (4, Some(31_000))] {
        let mut node = WorkerFixture::new(json!({"schedule": "@yearly"}));
        let holder = NodeIncarnation {
            node: NodeId(holder),
            incarnation: 1,
        };
        let id = RunId {
            planned: Wall(NOON),
            is_manual: true,
        };
        let mut run = Run::new(id, RunTrigger::Manual, Wall(NOON));
        run.held = Some((holder, Wall(NOON)));
        let history = node.context.history.as_mut().expect("recorded runs");
        history.set(run);
        let inputs = [
            (10, Input::Fetched(None)),
            (1_000, Input::Tick),
            (31_000, Input::Tick),
        ];
        let found = inputs
            .into_iter()
            .find_map(|(ms, input)| (node.at(ms, input) == ["record"]).then_some(ms));
        assert_eq!(found, is_lost_at, "{holder:?}");
        if found.is_some() {
            let reported = node.recorded(31_000);
            assert!(reported[0].contains("attempt 1, lost: "), "{reported:?}");
        }
    }
}

#[test]
fn the_run_of_a_job_whose_node_is_gone_is_taken_over_and_has_its_own_result() {
    for delivery in ["at-least-once", "at-most-once"] {
        for (result, attempts) in [(Status::Ok, 1), (Status::Lost, 2)] {
            let mut node = WorkerFixture::new(json!({"schedule": "@yearly", "delivery": delivery}));
            node.context.kind = Kind::Job;
            let holder = NodeIncarnation {
                node: NodeId(3),
                incarnation: 1,
            };
            let id = RunId {
                planned: Wall(NOON),
                is_manual: true,
            };
            let mut run = Run::new(id, RunTrigger::Manual, Wall(NOON));
            run.held = Some((holder, Wall(NOON)));
            let history = node.context.history.as_mut().expect("recorded runs");
            history.set(run.clone());
            assert_eq!(node.at(10, Input::Fetched(None)), ["record"]);
            assert_eq!(node.recorded(20), ["await 0"]);
            let history = node.context.history.clone().expect("recorded runs");
            assert!(history.ended().is_empty(), "nothing is lost");
            assert!(
                !history.is_superseded(&run),
                "the other node may only have been cut off"
            );
            let outcome = Outcome::with_problem(result, "");
            let outputs = node.at(90_000, Input::Ended((id, 1), outcome));
            assert_eq!(outputs.last().expect("a record"), "record");
            node.recorded(90_010);
            let history = node.context.history.as_ref().expect("recorded runs");
            let ended = &history.ended()[0];
            assert_eq!((ended.attempt, ended.outcome.status), (1, result));
            let is_repeated = attempts == 2 && delivery == "at-least-once";
            let next = history.run(id).map(|run| run.attempt);
            assert_eq!(next, is_repeated.then_some(2), "{delivery}");
        }
    }
}

#[test]
fn the_partition_is_released_after_two_seconds_and_the_end_of_a_run_is_recorded_later() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    node.at(60_000, Input::Tick);
    assert_eq!(node.recorded(60_000), ["send 60"]);
    assert_eq!(node.at(61_000, Input::Stop), [""; 0]);
    assert_eq!(node.at(63_000, Input::Tick), ["release"]);
    assert!(!node.worker.is_done());
    let run = node.run(60);
    let ok = Outcome::with_problem(Status::Ok, "");
    assert_eq!(node.at(70_000, Input::Ended(run.key(), ok)), ["record"]);
    assert_eq!(node.recorded(70_000), [""; 0]);
    assert!(node.worker.is_done());
}

#[test]
fn a_run_that_another_node_has_started_again_is_cancelled() {
    let mut node = WorkerFixture::new(json!({}));
    node.at(10, Input::Fetched(None));
    node.at(60_000, Input::Tick);
    node.recorded(60_000);
    let mut again = node.run(60);
    again.attempt += 1;
    let other = NodeIncarnation {
        node: NodeId(2),
        incarnation: 1,
    };
    again.held = Some((other, Wall(NOON + 60_000)));
    let history = node.context.history.as_mut().expect("recorded runs");
    history.set(again);
    assert_eq!(node.at(61_000, Input::Tick), ["cancel 60"]);
}

#[test]
fn runs_that_were_held_back_are_caught_up_except_those_that_the_other_side_started() {
    let mut node = WorkerFixture::cut_off(json!({"missed": "all"}));
    assert_eq!(node.worker.poll_timeout(), Some(Mono(61_000_000_000)));

    node.reach(&[2]);
    assert_eq!(node.at(190_000, Input::Tick), [""; 0]);
    assert_eq!(node.at(192_000, Input::Tick), ["fetch from 2"]);
    assert_eq!(node.at(192_010, Input::Fetched(None)), [""; 0]);
    assert_eq!(node.at(193_010, Input::Tick), ["fetch from 2"]);

    let mut theirs = RunHistory::starting_at(Wall(NOON));
    theirs.decided = id(120).planned;
    assert_eq!(node.at(193_020, fetched(2, theirs)), ["record"]);
    assert_eq!(node.recorded(193_030), ["send 180"]);
}

#[test]
fn the_history_of_a_node_that_was_cut_off_too_does_not_end_a_hold() {
    let mut node = WorkerFixture::cut_off(json!({}));
    node.context.sides.members = [1, 2, 3, 4, 5].map(NodeId).into();
    node.reach(&[2, 3]);
    node.at(70_000, Input::Tick);
    let fetches = ["fetch from 2", "fetch from 3"];
    assert_eq!(node.at(72_000, Input::Tick), fetches);

    let stale = RunHistory::starting_at(Wall(NOON));
    assert_eq!(node.at(72_010, fetched(2, stale)), [""; 0]);
    assert_eq!(node.at(73_000, Input::Fetched(None)), fetches);
}

#[test]
fn a_hold_lasts_until_the_owner_of_the_other_side_has_released_the_schedule() {
    let mut node = WorkerFixture::cut_off(json!({}));
    node.reach(&[2, 3]);
    node.context.has_rival = true;
    for ms in [70_000, 80_000] {
        assert_eq!(node.at(ms, Input::Tick), [""; 0]);
    }
    node.context.has_rival = false;
    let fetches = ["fetch from 2", "fetch from 3"];
    assert_eq!(node.at(81_000, Input::Tick), fetches);
}

#[test]
fn a_hold_ends_when_the_others_are_removed() {
    let mut node = WorkerFixture::cut_off(json!({}));
    node.context.sides.members = [NodeId(1)].into();
    node.at(70_000, Input::Tick);
    node.at(72_000, Input::Tick);
    assert_eq!(node.at(73_000, Input::Tick), ["record"]);
    assert_eq!(node.recorded(73_010), ["send 60"]);
}

#[test]
fn a_node_that_holds_runs_back_starts_a_manual_one_and_repeats_none_of_the_other_side() {
    let mut node = WorkerFixture::cut_off(json!({}));
    node.context.kind = Kind::Job;
    let holder = NodeIncarnation {
        node: NodeId(3),
        incarnation: 1,
    };
    let mut theirs = Run::new(id(1), RunTrigger::Schedule, id(1).planned);
    theirs.held = Some((holder, theirs.due));
    let manual = RunId {
        is_manual: true,
        ..id(70)
    };
    let history = node.context.history.as_mut().expect("recorded runs");
    history.set(theirs.clone());
    history.set(Run::new(id(2), RunTrigger::Retry, id(2).planned));
    history.set(Run::new(manual, RunTrigger::Manual, manual.planned));

    assert_eq!(node.at(70_000, Input::Tick), ["record"]);
    assert_eq!(node.recorded(70_010), ["send 70"]);
    assert_eq!(node.run(1), theirs);
}
