//! Tests of the SQS test infrastructure: that the emulators, called through our own client, behave
//! as the event source tests expect, and that the fault proxy injects its faults and counts calls.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use aws_sdk_sqs::error::ProvideErrorMetadata as _;
use aws_sdk_sqs::types::{Message, MessageSystemAttributeName, QueueAttributeName};

use crate::support::fault::{Fault, Proxy};
use crate::support::queue::{self, Kind, Server};

/// A system attribute of the message, or an empty string.
fn attribute<'a>(message: &'a Message, name: &str) -> &'a str {
    let attributes = message.attributes().expect("attributes");
    attributes
        .get(&MessageSystemAttributeName::from(name))
        .map_or("", String::as_str)
}

async fn receive(client: &aws_sdk_sqs::Client, url: &str, wait: i32) -> Vec<Message> {
    let call = client
        .receive_message()
        .queue_url(url)
        .max_number_of_messages(10)
        .wait_time_seconds(wait);
    let call = call
        .message_system_attribute_names(MessageSystemAttributeName::All)
        .message_attribute_names("All");
    call.send()
        .await
        .expect("received")
        .messages
        .unwrap_or_default()
}

async fn check(kind: Kind) {
    let server = Server::start(kind);
    let clients = queue::clients(server.address).await;
    let client = &clients.calls;

    // A message stays in the queue, and counts toward its depth, until it is deleted.
    let (jobs, dead) = queue::create_with_dlq(client, "jobs", 2, 30).await;
    queue::send(client, &jobs, &["one".to_owned()], |_| None).await;
    assert_eq!(queue::depth(client, &jobs).await, (1, 0));
    let got = receive(&clients.polls, &jobs, 1).await;
    assert_eq!(
        got.iter().filter_map(Message::body).collect::<Vec<_>>(),
        ["one"]
    );
    assert_eq!(attribute(&got[0], "ApproximateReceiveCount"), "1");
    assert!(attribute(&got[0], "SentTimestamp").parse::<u64>().is_ok());
    assert_eq!(queue::depth(client, &jobs).await, (0, 1));

    // A message that is released is visible at once. After the last allowed receive it moves to the
    // dead-letter queue.
    for receives in ["2", "gone"] {
        let handle = got_handle(&got, client, &jobs, receives).await;
        let release = client
            .change_message_visibility()
            .queue_url(&jobs)
            .receipt_handle(handle)
            .visibility_timeout(0);
        release.send().await.expect("the message is released");
    }
    assert!(receive(&clients.polls, &jobs, 0).await.is_empty());
    assert_eq!(
        (
            queue::depth(client, &jobs).await,
            queue::depth(client, &dead).await
        ),
        ((0, 0), (1, 0))
    );
    let policy = queue::attributes(client, &jobs)
        .await
        .remove("RedrivePolicy")
        .expect("a policy");
    assert!(
        policy.contains("jobs-dead") && policy.contains('2'),
        "{policy}"
    );

    // Messages of a group come in order, and are held back while one of the group is in flight.
    let ordered = queue::create(
        client,
        "ordered.fifo",
        &[(QueueAttributeName::VisibilityTimeout, "30")],
    )
    .await;
    let bodies = ["a1", "b1", "a2", "b2"].map(str::to_owned);
    queue::send(client, &ordered, &bodies, |body| Some(body[..1].to_owned())).await;
    let mut seen: Vec<String> = Vec::new();
    while seen.len() < 4 {
        let got = receive(&clients.polls, &ordered, 0).await;
        assert!(!got.is_empty(), "after {seen:?}");
        assert!(
            receive(&clients.polls, &ordered, 0)
                .await
                .iter()
                .all(|other| {
                    got.iter().all(|message| {
                        attribute(message, "MessageGroupId") != attribute(other, "MessageGroupId")
                    })
                })
        );
        for message in got {
            seen.push(message.body.expect("a body"));
            let delete = client
                .delete_message()
                .queue_url(&ordered)
                .receipt_handle(message.receipt_handle.unwrap_or_default());
            delete.send().await.expect("deleted");
        }
    }
    for group in ["a", "b"] {
        let of_group: Vec<_> = seen.iter().filter(|body| body.starts_with(group)).collect();
        assert_eq!(
            of_group,
            [&format!("{group}1"), &format!("{group}2")],
            "{seen:?}"
        );
    }
}

/// Returns the receipt handle from `first` if `receives` is "2". Otherwise receives the message
/// again and returns the new handle.
async fn got_handle(
    first: &[Message],
    client: &aws_sdk_sqs::Client,
    url: &str,
    receives: &str,
) -> String {
    if receives == "2" {
        return first[0].receipt_handle.clone().expect("a handle");
    }
    let got = receive(client, url, 0).await;
    assert_eq!(attribute(&got[0], "ApproximateReceiveCount"), "2");
    got[0].receipt_handle.clone().expect("a handle")
}

#[tokio::test]
#[ignore = "requires fauxqs"]
async fn fauxqs_takes_messages_groups_and_redrive_policies_from_our_client() {
    check(Kind::Fauxqs).await;
}

#[tokio::test]
#[ignore = "requires moto"]
async fn moto_takes_messages_groups_and_redrive_policies_from_our_client() {
    check(Kind::Moto).await;
}

test_both_servers!(a_long_poll_ends_with_the_message_it_waited_for);
async fn a_long_poll_ends_with_the_message_it_waited_for(kind: Kind) {
    let server = Server::start(kind);
    let proxy = Proxy::start(server.address);
    let clients = queue::clients(proxy.address).await;
    let url = queue::create(&clients.calls, "late", &[]).await;
    let polls = clients.polls.clone();
    let node_index = url.clone();
    let waiting = tokio::spawn(async move { receive(&polls, &node_index, 20).await });
    // Wait until the poll has reached the server before there is anything to receive.
    let end = Instant::now() + Duration::from_secs(30);
    while proxy.count("ReceiveMessage").calls == 0 {
        assert!(Instant::now() < end, "no poll");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    queue::send(&clients.calls, &url, &["now".to_owned()], |_| None).await;
    let got = waiting.await.expect("no panic");
    assert_eq!(
        got.iter().filter_map(Message::body).collect::<Vec<_>>(),
        ["now"],
        "{kind:?}"
    );
    assert_eq!(proxy.count("ReceiveMessage").calls, 1, "{kind:?}");
}

/// A stub server that returns the same JSON for every call and counts the calls.
fn stub(body: &'static str) -> (SocketAddr, std::sync::Arc<std::sync::atomic::AtomicU64>) {
    use std::sync::atomic::{AtomicU64, Ordering};
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let seen = std::sync::Arc::<AtomicU64>::default();
    let count = std::sync::Arc::clone(&seen);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let count = std::sync::Arc::clone(&count);
            std::thread::spawn(move || {
                let mut got = Vec::new();
                let mut part = [0; 4096];
                while let Ok(length @ 1..) = stream.read(&mut part) {
                    got.extend_from_slice(&part[..length]);
                    // Requests are not pipelined and each ends with a JSON body, so a closing brace
                    // marks a complete request.
                    if !got.ends_with(b"}") {
                        continue;
                    }
                    got.clear();
                    count.fetch_add(1, Ordering::SeqCst);
                    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/x-amz-json-1.0";
                    let _ = write!(
                        stream,
                        "{head}\r\ncontent-length: {}\r\n\r\n{body}",
                        body.len()
                    );
                }
            });
        }
    });
    (address, seen)
}

const TWO_MESSAGES_RESPONSE: &str = r#"{"Messages":[{"MessageId":"1","ReceiptHandle":"a","Body":"x"},{"MessageId":"2","ReceiptHandle":"b","Body":"y"}]}"#;

#[tokio::test]
async fn a_fault_affects_the_actions_it_names_until_it_is_removed() {
    use std::sync::atomic::Ordering;
    let (server, seen) = stub(TWO_MESSAGES_RESPONSE);
    let proxy = Proxy::start(server);
    let client = queue::clients(proxy.address).await.calls;
    let receive = || client.receive_message().queue_url("http://x/1/q").send();
    for (fault, code) in [
        (Fault::Unavailable, None),
        (Fault::Throttled, Some("RequestThrottled")),
        (Fault::Expired, Some("ExpiredTokenException")),
    ] {
        let before = seen.load(Ordering::SeqCst);
        proxy.set(fault, &["ReceiveMessage"], 1000);
        let error = receive().await.expect_err("a fault");
        assert_eq!(error.code(), code, "{error:?}");
        client
            .delete_message()
            .queue_url("q")
            .receipt_handle("a")
            .send()
            .await
            .expect("another action");
        assert_eq!(
            seen.load(Ordering::SeqCst),
            before + 1,
            "the server sees no call that was refused"
        );
        proxy.heal();
        assert_eq!(receive().await.expect("healed").messages().len(), 2);
    }
    let receives = proxy.count("ReceiveMessage");
    let deletes = proxy.count("DeleteMessage");
    assert_eq!(
        (
            receives.calls,
            receives.faults,
            receives.answers,
            receives.messages
        ),
        (6, 3, 3, 6)
    );
    assert_eq!((deletes.calls, deletes.faults, deletes.answers), (3, 0, 3));
    assert_eq!(proxy.calls(), 9);
}

#[tokio::test]
async fn cut_response_is_sent_by_the_server_but_never_arrives() {
    use std::sync::atomic::Ordering;
    let (server, seen) = stub(TWO_MESSAGES_RESPONSE);
    let proxy = Proxy::start(server);
    let client = queue::clients(proxy.address).await.calls;
    proxy.set(Fault::Cut, &[], 1000);
    let error = client
        .receive_message()
        .queue_url("http://x/1/q")
        .send()
        .await
        .expect_err("a broken answer");
    assert!(error.as_service_error().is_none(), "{error:?}");
    let count = proxy.count("ReceiveMessage");
    assert_eq!(
        (
            seen.load(Ordering::SeqCst),
            count.lost,
            count.messages,
            count.answers
        ),
        (1, 2, 0, 0)
    );
}

#[tokio::test]
async fn slow_response_is_complete_and_faults_can_be_partial() {
    let (server, _) = stub(TWO_MESSAGES_RESPONSE);
    let proxy = Proxy::start(server);
    let client = queue::clients(proxy.address).await.calls;
    proxy.set(Fault::Slow(Duration::from_millis(50)), &[], 1000);
    let started_at = Instant::now();
    let got = client
        .receive_message()
        .queue_url("http://x/1/q")
        .send()
        .await
        .expect("a slow but complete response");
    assert_eq!(got.messages().len(), 2);
    assert!(started_at.elapsed() >= Duration::from_millis(50));
    proxy.heal();
    proxy.set(Fault::Throttled, &[], 300);
    let mut failed = 0;
    for _ in 0..200 {
        failed += u32::from(
            client
                .receive_message()
                .queue_url("http://x/1/q")
                .send()
                .await
                .is_err(),
        );
    }
    assert!((30..90).contains(&failed), "{failed} of 200 at 30 %");
}
