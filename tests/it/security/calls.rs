//! What an instance can call through the Lambda API and the service mesh.

use serde_json::{Value, json};

use crate::access::{call, token};
use crate::support::daemon::Daemon;
use crate::support::maelctl::code_and_text;
use crate::support::workstation::assert_has;
use crate::users;

/// Posts to the URL in its event, and returns the status, the expanded URL and the body.
const FUNCTION: &str = r#"
import json, os, urllib.request as u
api = "http://" + os.environ["AWS_LAMBDA_RUNTIME_API"] + "/2018-06-01/runtime/invocation/"
while True:
    request = u.urlopen(api + "next")
    event, answer = json.load(request), "done"
    print("event", event, flush=True)
    if "url" in event:
        url = os.path.expandvars(event["url"])
        try:
            response = u.urlopen(u.Request(url, b"{}", {"x-amz-invocation-type": event["type"]}))
        except u.HTTPError as error:
            response = error
        answer = "status=%d %s %s" % (response.code, url, response.read())
    u.urlopen(api + request.headers["Lambda-Runtime-Aws-Request-Id"] + "/response", json.dumps(answer).encode())
"#;

const SYNC: &str = "RequestResponse";

fn function(user: &str, uses: &[&str]) -> Value {
    json!({"kind": "function", "command": ["/usr/bin/python3", "-c", FUNCTION], "user": user, "uses": uses})
}

fn put(node: &Daemon, token: &str, name: &str, definition: &Value) {
    let (status, body) = call(node, token, &format!("PUT components/{name}"), definition);
    assert!(status < 300, "{body}");
}

fn post(node: &Daemon, from: &str, url: &str, kind: &str) -> String {
    let event = json!({"url": url, "type": kind}).to_string();
    code_and_text(node, &["invoke", from, "-d", &event]).1
}

fn invoke(node: &Daemon, from: &str, to: &str, kind: &str) -> String {
    let url = format!("$AWS_ENDPOINT_URL_LAMBDA/2015-03-31/functions/{to}/invocations");
    post(node, from, &url, kind)
}

#[test]
#[ignore = "requires root and Python"]
fn function_invokes_only_what_its_author_may() {
    let node = users::node("invoke-author");
    let admin = token(&node, "admin", "admin", &[]);
    let ci = token(&node, "ci", "deploy", &["shop*"]);
    put(&node, &admin, "shop-root", &function("root", &[]));
    put(&node, &admin, "bank", &function("own", &[]));
    put(&node, &ci, "shop", &function("own", &[]));
    put(&node, &ci, "shop-cart", &function("own", &[]));

    assert_has(
        &invoke(&node, "shop", "shop-cart", "Event"),
        &["status=202"],
    );
    node.until("the event is delivered", || {
        code_and_text(&node, &["logs", "shop-cart"])
            .1
            .contains("event {}")
    });
    assert_has(
        &invoke(&node, "shop", "shop-cart", SYNC),
        &["status=200", "done"],
    );
    for kind in [SYNC, "Event", "DryRun"] {
        for callee in ["shop-root", "bank"] {
            assert_has(
                &invoke(&node, "shop", callee, kind),
                &["status=403", "token ci"],
            );
        }
    }

    put(&node, &admin, "shop-admin", &function("own", &[]));
    let exec = |name| code_and_text(&node, &["--token", &ci, "exec", name, "--", "true"]);
    assert_has(&exec("shop-admin").1, &["different scope"]);
    assert_eq!(exec("shop").0, 0);

    let allowed = invoke(&node, "bank", "shop-root", SYNC);
    assert_has(&allowed, &["status=200", "done"]);
    let borrowed = allowed
        .split(' ')
        .find(|word| word.starts_with("http://"))
        .expect("a URL");
    assert_has(
        &post(&node, "shop", borrowed, SYNC),
        &["status=403", "another user"],
    );

    let preview = json!({"preview_ttl_seconds": 3600, "components": {"bank--pr-app": {"definition": function("own", &[])}}});
    assert_eq!(
        call(&node, &admin, "PUT projects/bank--pr", &preview).0,
        200
    );
    node.until("a preview cannot invoke production", || {
        invoke(&node, "bank--pr-app", "bank", SYNC).contains("is isolated")
    });

    // A dependency that an admin declared survives the token's next deployment.
    let mut granted = function("own", &["shop-root"]);
    put(&node, &admin, "shop-pay", &granted);
    granted["env"] = json!({"VERSION": "2"});
    put(&node, &ci, "shop-pay", &granted);
    assert_has(
        &invoke(&node, "shop-pay", "shop-root", SYNC),
        &["status=200", "done"],
    );
}

#[test]
#[ignore = "requires root and Python"]
fn stale_instance_cannot_call_a_function_that_became_privileged() {
    let node = users::node("stale-route");
    let admin = token(&node, "admin", "admin", &[]);
    let ci = token(&node, "ci", "deploy", &[]);
    put(&node, &admin, "vault", &function("own", &[]));
    put(&node, &ci, "stale", &function("own", &["vault"]));
    let mesh = || post(&node, "stale", "http://$VAULT_HOST:$VAULT_PORT/", SYNC);
    assert_has(&mesh(), &["status=200", "done"]);

    // The admin's revision never becomes ready, so the token's instance keeps serving.
    let never_ready = json!({"kind": "function", "command": ["sleep", "1000"], "user": "own"});
    put(&node, &admin, "stale", &never_ready);
    put(&node, &admin, "vault", &function("root", &[]));

    assert_has(&mesh(), &["status=403", "privileged"]);
    assert_has(
        &invoke(&node, "stale", "vault", SYNC),
        &["status=403", "token ci"],
    );
}
