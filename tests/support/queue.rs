//! SQS emulators on a free loopback port, stopped on drop: `fauxqs` for most tests, and `moto` as
//! an independent cross-check. `scripts/test` installs both.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::Credentials;
use aws_sdk_sqs::types::QueueAttributeName;
use maelstrom_source::sqs::client::{Clients, Location};

use super::cluster::daemon::KillOnDrop;
use super::cluster::sample::tools_dir;

/// The region of all queues. Both servers keep queues of different regions apart.
pub const REGION: &str = "us-east-1";

/// Launcher script for fauxqs. Like moto's, it exits when stdin closes, so the server does not
/// outlive a killed test.
const FAUXQS: &str = "\
import { buildApp } from 'fauxqs';
const app = buildApp({ logger: false });
await app.listen({ port: 0, host: process.argv.at(-1) });
console.log(app.server.address().port);
process.stdin.resume().on('end', () => process.exit());
";

/// moto is not thread-safe: it could deliver a message twice or let a long poll break group order.
/// This wrapper serializes calls and implements long polls by polling. It also makes a warm-up
/// call, because lazy loading can exceed client timeouts on a busy machine.
const MOTO: &str = "\
import json, os, sys, threading, time
from werkzeug.test import Client
from moto.sqs.models import SQSBackend
from werkzeug.serving import make_server
from moto.server import DomainDispatcherApplication, create_backend_app
import logging
logging.getLogger('werkzeug').setLevel(logging.ERROR)
turn, app, receive = threading.Condition(), DomainDispatcherApplication(create_backend_app), SQSBackend.receive_message
def wait_and_receive(self, queue, count, wait, *more):
    end = time.monotonic() + wait
    while not (messages := receive(self, queue, count, 0, *more)) and time.monotonic() < end:
        turn.wait(0.05)
    return messages
def in_turn(*call):
    with turn:
        return app(*call)
SQSBackend.receive_message = wait_and_receive
first = Client(app).post('/', data=json.dumps({'QueueName': 'first'}), headers={
    'X-Amz-Target': 'AmazonSQS.CreateQueue', 'Content-Type': 'application/x-amz-json-1.0',
    'Authorization': 'AWS4-HMAC-SHA256 Credential=test/20260101/eu-west-1/sqs/aws4_request, Signature=0'})
assert first.status_code == 200, first.text
server = make_server(sys.argv[-1], 0, in_turn, threaded=True)
print(server.server_port, flush=True)
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
server.serve_forever()
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Fauxqs,
    Moto,
}

impl Kind {
    pub fn is_installed(self) -> bool {
        self.program().exists()
    }

    fn program(self) -> PathBuf {
        tools_dir().join(match self {
            Self::Fauxqs => "fauxqs/node",
            Self::Moto => "moto/bin/python",
        })
    }
}

/// A running server. It keeps its queues in memory.
pub struct Server {
    child: KillOnDrop,
    pub kind: Kind,
    pub address: SocketAddr,
}

impl Server {
    /// Starts the SQS emulator on loopback. Panics if it is not installed.
    pub fn start(kind: Kind) -> Self {
        Self::start_on(kind, Ipv4Addr::LOCALHOST)
    }

    /// Starts the SQS emulator on the given local IP address.
    pub fn start_on(kind: Kind, host: Ipv4Addr) -> Self {
        assert!(
            kind.is_installed(),
            "{kind:?} is not installed: run `./scripts/tools fauxqs moto`"
        );
        let mut command = Command::new(kind.program());
        match kind {
            Kind::Fauxqs => command
                .args(["--no-warnings", "--input-type=module", "--eval", FAUXQS])
                .current_dir(tools_dir().join("fauxqs")),
            Kind::Moto => command.args(["-c", MOTO]),
        };
        command.arg(host.to_string());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit());
        let mut child = command.spawn().expect("the server starts");
        let mut line = String::new();
        let _ = BufReader::new(child.stdout.take().expect("its output")).read_line(&mut line);
        let Ok(port) = line.trim().parse::<u16>() else {
            let _ = child.kill();
            panic!(
                "{kind:?} said {line:?} and not its port: {:?}",
                child.wait()
            );
        };
        Self {
            child: KillOnDrop(child),
            kind,
            address: (host, port).into(),
        }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }
}

/// Our own SQS clients, made as a node makes them, for the server or proxy at `address`.
pub async fn clients(address: SocketAddr) -> Clients {
    let location = Location {
        region: Some(REGION.to_owned()),
        endpoint: Some(format!("http://{address}")),
    };
    let clients = Clients::new(&location).await;
    let with_credentials = |client: &Client| {
        // The test must not change its own environment, so the credentials are set here.
        let credentials = Credentials::new("test", "test", None, None, "tests");
        Client::from_conf(
            client
                .config()
                .to_builder()
                .credentials_provider(credentials)
                .build(),
        )
    };
    Clients {
        polls: with_credentials(&clients.polls),
        calls: with_credentials(&clients.calls),
    }
}

/// Creates a queue and returns its URL.
pub async fn create(
    client: &Client,
    name: &str,
    attributes: &[(QueueAttributeName, &str)],
) -> String {
    let mut call = client.create_queue().queue_name(name);
    if name.ends_with(".fifo") {
        call = call.attributes(QueueAttributeName::FifoQueue, "true");
    }
    for (attribute, value) in attributes {
        call = call.attributes(attribute.clone(), *value);
    }
    let created = call.send().await;
    created.expect("a queue").queue_url.expect("its URL")
}

/// Creates a queue whose messages go to `NAME-dead` after this number of receives. Returns the URLs
/// of both.
pub async fn create_with_dlq(
    client: &Client,
    name: &str,
    receives: u32,
    visibility: u32,
) -> (String, String) {
    let dead = match name.strip_suffix(".fifo") {
        Some(stem) => format!("{stem}-dead.fifo"),
        None => format!("{name}-dead"),
    };
    let dlq = create(client, &dead, &[]).await;
    let arn = attributes(client, &dlq)
        .await
        .remove("QueueArn")
        .expect("an ARN");
    let policy =
        format!("{{\"deadLetterTargetArn\":\"{arn}\",\"maxReceiveCount\":\"{receives}\"}}");
    let visibility = visibility.to_string();
    let given = [
        (QueueAttributeName::RedrivePolicy, policy.as_str()),
        (QueueAttributeName::VisibilityTimeout, visibility.as_str()),
    ];
    (create(client, name, &given).await, dlq)
}

pub async fn attributes(client: &Client, url: &str) -> BTreeMap<String, String> {
    let call = client
        .get_queue_attributes()
        .queue_url(url)
        .attribute_names(QueueAttributeName::All);
    let attributes = call
        .send()
        .await
        .expect("attributes")
        .attributes
        .unwrap_or_default();
    attributes
        .into_iter()
        .map(|(name, value)| (name.as_str().to_owned(), value))
        .collect()
}

/// The numbers of visible messages and of those in flight.
pub async fn depth(client: &Client, url: &str) -> (u64, u64) {
    let attributes = attributes(client, url).await;
    let number = |name: &str| {
        attributes
            .get(name)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    };
    (
        number("ApproximateNumberOfMessages"),
        number("ApproximateNumberOfMessagesNotVisible"),
    )
}

/// Sends bodies in batches of 10. In a FIFO queue, `group` returns the message group of a body.
pub async fn send(
    client: &Client,
    url: &str,
    bodies: &[String],
    group: impl Fn(&str) -> Option<String>,
) {
    use aws_sdk_sqs::types::SendMessageBatchRequestEntry as Entry;
    for (number, chunk) in bodies.chunks(10).enumerate() {
        let mut call = client.send_message_batch().queue_url(url);
        for (index, body) in chunk.iter().enumerate() {
            let group = group(body);
            let deduplication_id = group.as_ref().map(|_| format!("{number}-{index}-{body}"));
            let entry = Entry::builder().id(index.to_string()).message_body(body);
            let entry = entry
                .set_message_group_id(group)
                .set_message_deduplication_id(deduplication_id);
            call = call.entries(entry.build().expect("an entry"));
        }
        let sent = call.send().await.expect("sent");
        assert!(sent.failed().is_empty(), "{:?}", sent.failed());
    }
}

/// Waits until a queue has neither visible messages nor messages in flight.
pub async fn until_empty(client: &Client, url: &str, timeout: Duration) {
    let end = Instant::now() + timeout;
    loop {
        let mut depth = depth(client, url).await;
        // Confirm an empty result with a second read: the visible and in-flight counts are not read
        // atomically and can miss a message that moves between them.
        if depth == (0, 0) {
            depth = self::depth(client, url).await;
        }
        if depth == (0, 0) {
            return;
        }
        assert!(
            Instant::now() < end,
            "{url} has still {depth:?} after {timeout:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
