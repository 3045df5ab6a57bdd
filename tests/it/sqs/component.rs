//! An SQS server that runs as a component.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::sample::{testapp, tools_dir};
use crate::support::workstation::{Workstation, assert_has};

/// Runs fauxqs, and records the `Authorization` header of each request.
const SERVER: &str = "\
import { buildApp } from 'fauxqs';
import { appendFileSync } from 'fs';
const app = buildApp({ logger: false });
app.server.on('request', request => appendFileSync(process.env.LOG, request.headers.authorization ?? ''));
await app.listen({ port: process.env.PORT, host: '127.0.0.1' });";

#[test]
#[ignore = "requires fauxqs"]
fn queue_service_is_reached_by_name_from_every_node_without_the_node_credentials() {
    let (cluster, laptop) = (Cluster::start("sqs-component", 2), Workstation::new());
    let (node, tools) = (&cluster.nodes[0], tools_dir().join("fauxqs"));
    let read = |name| std::fs::read_to_string(laptop.path(name)).unwrap_or_default();
    let path = format!("/job?log={}", laptop.path("handled").display());
    let source =
        |queue| json!({"queue": queue, "endpoint": "http://queue", "wait": "1s", "path": path});
    let mut file = json!({"name": "shop", "services": {
        "queue": {"x-maelstrom": {
            "command": [tools.join("node"), "--input-type=module", "--eval", SERVER],
            "cwd": tools, "env": {"LOG": laptop.path("signatures")},
        }},
        "consumer": {"x-maelstrom": {"command": [testapp()], "sqs": source("jobs")}},
    }});
    laptop.write("compose.yaml", &file.to_string());
    for _ in ["released", "unchanged"] {
        let output = laptop.expect(0, node, "apply --yes");
        assert_has(
            &output,
            &["shop-consumer-sqs cannot poll", "maelctl queue create jobs"],
        );
    }
    assert_has(&laptop.expect(0, node, "queue create jobs"), &["jobs-dlq"]);
    assert_has(
        &laptop.expect(0, node, "queue create jobs"),
        &["already exists"],
    );
    assert_has(&laptop.expect(0, node, "queue ls -o json"), &["jobs-dlq"]);
    cluster.everywhere("/v1/sources/shop-consumer-sqs", 200);
    for (node, body) in cluster.nodes.iter().zip(["first", "second"]) {
        laptop.expect(0, node, &format!("queue send jobs {body}"));
        cluster.until("the message is handled", || read("handled").contains(body));
    }

    let consumer = &mut file["services"]["consumer"]["x-maelstrom"];
    consumer["sqs"] = source("jobs.fifo");
    consumer["sqs"]["credentials"] = json!("KEYS");
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, node, "cfg put KEYS=malformed --secret");
    assert_has(
        &laptop.expect(0, node, "apply --yes"),
        &["cannot poll", "secret KEYS"],
    );
    laptop.expect(0, node, "cfg put KEYS=rotated:key --secret");
    laptop.expect(0, node, "queue create jobs.fifo");
    laptop.expect(0, node, "queue send jobs.fifo third --group a");
    cluster.until("the poller uses the new secret", || {
        read("handled").contains("third")
    });

    laptop.expect(0, node, "queue send shop-consumer.async fourth");

    let signatures = read("signatures");
    assert_has(
        &signatures,
        &["Credential=anonymous/", "Credential=rotated/"],
    );
    assert!(!signatures.contains("Credential=test/"), "{signatures}");
}
