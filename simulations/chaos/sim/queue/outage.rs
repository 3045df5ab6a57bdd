//! One poller with default settings works through a backlog while its handler is down, or while
//! some messages are poison. The queue allows three receives, as the guide advises.

use maelstrom_model::Source;
use maelstrom_model::source::Trigger;

use super::*;

const STEP: Duration = Duration::from_millis(20);
const SEEDS: u64 = 10;

struct Scenario {
    messages: u64,
    batch: u8,
    /// The handler answers with this from the start, for [`Scenario::outage`].
    failure: Outcome,
    outage: Duration,
    has_poison: bool,
}

struct Report {
    /// How many messages were handled.
    handled: usize,
    /// When the first and the last of them were deleted.
    first: Duration,
    last: Duration,
}

impl Scenario {
    fn outcome(&self, messages: &[Arc<Message>], now: Mono) -> Outcome {
        let is_poison = |id: &String| self.has_poison && id.parse::<u64>().unwrap() % 20 == 0;
        let ids = messages.iter().map(|message| message.id.clone());
        let poison: BTreeSet<_> = ids.filter(is_poison).collect();
        if now.since(Mono(0)) < self.outage || poison.len() == messages.len() {
            self.failure.clone()
        } else if poison.is_empty() {
            Outcome::Done(BatchReport::Good)
        } else {
            Outcome::Done(BatchReport::Failed(poison))
        }
    }

    fn run(&self, seed: u64) -> Report {
        let mut rng = Rng::from_seed(seed);
        let mut now = Mono(0);
        let mut queue = Queue {
            max_receives: 3,
            ..Queue::new(false)
        };
        (0..self.messages).for_each(|_| queue.send(now, &mut rng));
        queue
            .stored
            .iter_mut()
            .for_each(|message| message.position = 0);

        let name = queue.names()[0];
        let sqs = serde_json::json!({"queue": name, "batch": self.batch});
        let doc = serde_json::json!({"component": "api", "sqs": sqs});
        let Trigger::Sqs(settings) = Source::parse(&"in".parse().unwrap(), &doc).unwrap().trigger
        else {
            unreachable!()
        };
        let mut poller = poller::Poller::new(settings, 0, 1, now, rng.child("poller"));

        let mut receives = Vec::new();
        let mut deleted_at = Vec::new();
        let mut running: Vec<(Mono, u64, Outcome)> = Vec::new();
        while queue.left() > 0 {
            assert!(now.since(Mono(0)) < self.outage + Duration::from_secs(600));
            now = now.after(STEP);
            poller.handle_tick(now);

            for (call, max) in std::mem::take(&mut receives) {
                let messages = queue.receive(now, 0, max, &mut rng);
                poller.handle_received(now, name, call, Ok(messages));
            }
            for (_, delivery, outcome) in running.extract_if(.., |(ends, ..)| *ends <= now) {
                poller.handle_delivery_outcome(now, name, delivery, &outcome, None);
            }

            while let Some(output) = poller.poll_output(now) {
                match output {
                    Output::List => {
                        let mut listing = queue.list(&poller);
                        listing.found.truncate(1);
                        poller.handle_listed(now, listing);
                    }
                    Output::Effect(_, Effect::Receive { call, max, .. }) => {
                        receives.push((call, max));
                    }
                    Output::Effect(_, Effect::Deliver { delivery, messages }) => {
                        let took = Duration::from_millis(50 + rng.below(100));
                        let ends = now.after(took * messages.len() as u32);
                        running.push((ends, delivery, self.outcome(&messages, now)));
                    }
                    Output::Effect(_, Effect::Delete { call, receipts }) => {
                        let results: Vec<_> = receipts
                            .iter()
                            .map(|receipt| {
                                queue.entry(now, receipt, |queue, at| {
                                    queue.stored.remove(at);
                                    deleted_at.push(now.since(Mono(0)));
                                })
                            })
                            .collect();
                        poller.handle_called(now, name, call, &results);
                    }
                    Output::Effect(_, Effect::Change { call, changes }) => {
                        let results: Vec<_> = changes
                            .iter()
                            .map(|(receipt, hidden)| {
                                queue.entry(now, receipt, |queue, at| {
                                    queue.stored[at].visible = now.after(*hidden);
                                })
                            })
                            .collect();
                        poller.handle_called(now, name, call, &results);
                    }
                    Output::ReadAttributes(_)
                    | Output::Effect(..)
                    | Output::Partitions(_)
                    | Output::Added(_)
                    | Output::Gone(_) => {}
                }
            }
        }

        Report {
            handled: deleted_at.len(),
            first: deleted_at.first().copied().unwrap_or(Duration::MAX),
            last: deleted_at.last().copied().unwrap_or(Duration::MAX),
        }
    }
}

#[test]
fn a_backlog_survives_an_outage_of_its_handler() {
    let failures = [Outcome::Failed, Outcome::Rejected, Outcome::TimedOut];
    for (failure, batch) in failures
        .iter()
        .flat_map(|outcome| [(outcome, 1), (outcome, 10)])
    {
        let scenario = Scenario {
            messages: 200,
            batch,
            failure: failure.clone(),
            outage: Duration::from_secs(60),
            has_poison: false,
        };
        for seed in 0..SEEDS {
            let Report { handled, first, .. } = scenario.run(seed);
            let case = format!("{failure:?}, batch {batch}, seed {seed}");
            assert!(handled >= 180, "{case}: {handled} of 200 handled");
            assert!(first < scenario.outage * 2, "{case}: resumed at {first:?}");
        }
    }
}

#[test]
fn one_poison_message_in_twenty_costs_at_most_a_fifth_of_the_throughput() {
    for (seed, batch) in (0..SEEDS).flat_map(|seed| [(seed, 1), (seed, 10)]) {
        let [healthy, poisoned] = [false, true].map(|has_poison| {
            let scenario = Scenario {
                messages: 2000,
                batch,
                failure: Outcome::Failed,
                outage: Duration::ZERO,
                has_poison,
            };
            let report = scenario.run(seed);
            assert_eq!(report.handled, if has_poison { 1900 } else { 2000 });
            report.handled as f64 / report.last.as_secs_f64()
        });
        let case = format!("batch {batch}, seed {seed}");
        assert!(poisoned >= 0.8 * healthy, "{case}: {poisoned} of {healthy}");
    }
}
