//! An SQS server that runs as a component.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::queue;
use crate::support::sample::{testapp, tools_dir};
use crate::support::workstation::{Workstation, assert_has};

/// Runs fauxqs, and records its port and the `Authorization` header of each request that addresses
/// it by name.
const SERVER: &str = "\
import { buildApp } from 'fauxqs';
import { appendFileSync } from 'fs';
const app = buildApp({ logger: false });
appendFileSync(process.env.PORT_FILE, process.env.PORT);
app.server.on('request', ({ headers }) =>
  headers.host.startsWith('127.') || appendFileSync(process.env.LOG, headers.authorization ?? ''));
await app.listen({ port: process.env.PORT, host: '127.0.0.1' });";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn queue_service_is_reached_by_name_from_every_node_without_the_node_credentials() {
    let cluster = Cluster::start("sqs-component", 2);
    let laptop = Workstation::new();
    let node = &cluster.nodes[0];
    let tools = tools_dir().join("fauxqs");
    let read = |name| std::fs::read_to_string(laptop.path(name)).unwrap_or_default();
    let path = format!("/job?log={}", laptop.path("handled").display());
    let source =
        |queue| json!({"queue": queue, "endpoint": "http://queue", "wait": "1s", "path": path});
    let mut file = json!({"name": "shop", "services": {
        "queue": {"x-maelstrom": {
            "command": [tools.join("node"), "--input-type=module", "--eval", SERVER],
            "cwd": tools, "env": {"LOG": laptop.path("signatures"), "PORT_FILE": laptop.path("port")},
        }},
        "consumer": {"x-maelstrom": {"command": [testapp()], "sqs": source("jobs")}},
    }});
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "deploy --yes");
    cluster.until("the missing queue is reported", || {
        let output = laptop.expect(0, node, "deploy --yes");
        output.contains("shop-consumer-sqs failed") && output.contains("aws sqs create-queue")
    });
    let address = format!("127.0.0.1:{}", read("port")).parse();
    let client = queue::clients(address.expect("one server")).await.calls;
    let jobs = queue::create(&client, "jobs", &[]).await;
    cluster.everywhere("/v1/sources/shop-consumer-sqs", 200);
    for node in &cluster.nodes {
        let put = "es put probe --component shop-consumer --sqs jobs --endpoint http://shop-queue --disabled";
        assert_has(&laptop.expect(0, node, put), &["no redrive policy"]);
    }
    queue::send(&client, &jobs, &["first".to_owned()], |_| None).await;
    cluster.until("the message is handled", || {
        read("handled").contains("first")
    });

    let consumer = &mut file["services"]["consumer"]["x-maelstrom"];
    consumer["sqs"] = source("jobs.fifo");
    consumer["sqs"]["credentials"] = json!("KEYS");
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "cfg put KEYS=malformed --secret");
    cluster.until("the malformed secret is reported", || {
        laptop
            .expect(0, node, "deploy --yes --allow other-projects")
            .contains("secret KEYS")
    });
    laptop.expect(0, node, "cfg put KEYS=rotated:key --secret");
    let fifo = queue::create(&client, "jobs.fifo", &[]).await;
    queue::send(&client, &fifo, &["third".to_owned()], |_| {
        Some("a".to_owned())
    })
    .await;
    cluster.until("the poller uses the new secret", || {
        read("handled").contains("third")
    });

    let signatures = read("signatures");
    assert_has(
        &signatures,
        &["Credential=anonymous/", "Credential=rotated/"],
    );
    assert!(!signatures.contains("Credential=test/"), "{signatures}");
}
