//! SQS producer: sends messages during a run and collects those left at the end.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use aws_sdk_sqs::Client;
use maelstrom_base::rng::Rng;

use super::history::Message;
use super::queue;
use super::testbed::Testbed;
use super::workload::{FUNCTION, JOBS, TASK};

/// The queues, one of them a FIFO queue, and the component of each.
pub const QUEUES: [(&str, &str); 4] = [
    ("jobs", JOBS),
    ("orders.fifo", JOBS),
    ("tasks", TASK),
    ("events", FUNCTION),
];

/// The number of message groups in the FIFO queue.
const GROUPS: u64 = 3;

/// Messages per second to each queue.
const RATE: u32 = 2;

/// The receive count at which a message is dead-lettered. Each fault may cost a receive, and a
/// message may hit several faults.
const MAX_RECEIVE_COUNT: u32 = 50;

/// The visibility timeout in seconds, as in the event sources.
const VISIBILITY_TIMEOUT_SECS: u32 = 10;

/// Timeout for queues to drain after the last fault: the longest visibility timeout and retry
/// backoff, plus a margin.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);

/// One in this many messages is marked to fail on its first delivery.
const FAIL_ONE_IN: u64 = 10;

/// A queue and its dead-letter queue.
pub struct Queue {
    name: &'static str,
    url: String,
    dlq_url: String,
}

/// Creates the queues. They must exist before their event sources.
pub fn create(server: SocketAddr) -> anyhow::Result<Vec<Queue>> {
    runtime()?.block_on(async {
        let client = queue::clients(server).await.calls;
        let mut queues = Vec::new();
        for (name, _) in QUEUES {
            let (url, dlq_url) =
                queue::create_with_dlq(&client, name, MAX_RECEIVE_COUNT, VISIBILITY_TIMEOUT_SECS)
                    .await;
            queues.push(Queue { name, url, dlq_url });
        }
        Ok(queues)
    })
}

/// Sends messages until `is_over`, waits until the queues are empty, and records what happened to
/// each message.
pub fn send(
    testbed: &Testbed,
    server: SocketAddr,
    queues: &[Queue],
    seed: u64,
    is_over: impl Fn() -> bool,
) -> anyhow::Result<()> {
    let runtime = runtime()?;
    runtime.block_on(async {
        let client = queue::clients(server).await.calls;

        let mut messages = Vec::new();
        let mut rng = Rng::from_seed(seed).child("messages");
        let mut sequences = BTreeMap::<String, u64>::new();
        while !is_over() {
            for queue in queues {
                messages.push(send_one(testbed, &client, queue, &mut rng, &mut sequences).await);
            }
            tokio::time::sleep(Duration::from_secs(1) / RATE).await;
        }

        let mut seconds_left = DRAIN_TIMEOUT.as_secs();
        while seconds_left > 0
            && count(&client, queues).await > 0
            && !super::clock::is_interrupted()
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            seconds_left -= 1;
        }

        for queue in queues {
            for (url, name) in [
                (&queue.url, queue.name.to_owned()),
                (&queue.dlq_url, format!("{} (dead letters)", queue.name)),
            ] {
                for body in rest(&client, url).await? {
                    let left = messages.iter_mut().find(|message| message.id == id(&body));
                    left.into_iter()
                        .for_each(|message| message.left = Some(name.clone()));
                }
            }
        }

        testbed.history().messages = messages;
        Ok(())
    })
}

async fn send_one(
    testbed: &Testbed,
    client: &Client,
    queue: &Queue,
    rng: &mut Rng,
    sequences: &mut BTreeMap<String, u64>,
) -> Message {
    let group = queue
        .name
        .ends_with(".fifo")
        .then(|| format!("g{}", rng.below(GROUPS)));
    let sequence = sequences
        .entry(group.clone().unwrap_or_default())
        .or_default();
    *sequence += 1;

    let fails = if rng.below(FAIL_ONE_IN) == 0 {
        " fails"
    } else {
        ""
    };
    let id = format!(
        "{}-{}-{sequence}",
        queue.name,
        group.as_deref().unwrap_or("all")
    );

    let sent_ms = testbed.clock.ms();
    queue::send(client, &queue.url, &[format!("{id}{fails}")], |_| {
        group.clone()
    })
    .await;

    let group = group.map(|group| (group, *sequence));
    Message {
        id,
        queue: queue.name.to_owned(),
        group,
        sent_ms,
        handled: Vec::new(),
        left: None,
    }
}

/// The id of a message, from its body.
pub fn id(body: &str) -> &str {
    body.split(' ').next().unwrap_or_default()
}

async fn count(client: &Client, queues: &[Queue]) -> u32 {
    let mut all = 0;
    for queue in queues {
        let (visible, hidden) = queue::depth(client, &queue.url).await;
        all += u32::try_from(visible + hidden).unwrap_or(u32::MAX);
    }
    all
}

/// The bodies of all remaining messages. They become visible to other readers again after 30 s.
async fn rest(client: &Client, url: &str) -> anyhow::Result<Vec<String>> {
    let mut bodies = Vec::new();
    loop {
        let call = client
            .receive_message()
            .queue_url(url)
            .max_number_of_messages(10)
            .visibility_timeout(30);
        let messages = call.send().await?.messages.unwrap_or_default();
        if messages.is_empty() {
            return Ok(bodies);
        }
        bodies.extend(messages.into_iter().filter_map(|message| message.body));
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}
