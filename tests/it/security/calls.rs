//! What an instance can call through the Lambda API and the service mesh.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::{Value, json};

use crate::access::{call, token};
use crate::support::assert_root;
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::maelctl::code_and_text;
use crate::support::workstation::{assert_has, outcome};

const SYNC: &str = "RequestResponse";

fn function(image: &TestImage, uses: &[&str]) -> Value {
    json!({"kind": "function", "image": image.name, "pull": "never", "uses": uses})
}

fn privileged(image: &TestImage) -> Value {
    let mut function = function(image, &[]);
    function["network"] = "host".into();
    function
}

fn put(node: &Daemon, token: &str, name: &str, definition: &Value) {
    let (status, body) = call(node, token, &format!("PUT components/{name}"), definition);
    assert!(status < 300, "{body}");
}

fn post(node: &Daemon, from: &str, url: &str, kind: &str) -> String {
    let event = json!({"do": "post", "url": url, "type": kind}).to_string();
    code_and_text(node, &["invoke", from, "-d", &event]).1
}

fn invoke(node: &Daemon, from: &str, to: &str, kind: &str) -> String {
    let url = format!("$AWS_ENDPOINT_URL_LAMBDA/2015-03-31/functions/{to}/invocations");
    post(node, from, &url, kind)
}

#[test]
#[ignore = "requires root and Docker"]
fn function_invokes_only_what_its_author_may() {
    assert_root();
    let (image, node) = (TestImage::of_function(), Daemon::start("docker"));
    let admin = token(&node, "admin", "admin", &[]);
    let ci = token(&node, "ci", "deploy", &["shop*"]);
    put(&node, &admin, "shop-root", &privileged(&image));
    put(&node, &admin, "bank", &function(&image, &[]));
    put(&node, &ci, "shop", &function(&image, &[]));
    put(&node, &ci, "shop-cart", &function(&image, &[]));

    assert_has(
        &invoke(&node, "shop", "shop-cart", "Event"),
        &["status=202"],
    );
    node.until("the event is delivered", || {
        code_and_text(&node, &["logs", "shop-cart"])
            .1
            .contains("pinged")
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

    put(&node, &admin, "shop-admin", &function(&image, &[]));
    let exec = |name| {
        code_and_text(
            &node,
            &["--token", &ci, "exec", name, "--", "/bin/sh", "-c", "true"],
        )
    };
    assert_has(&exec("shop-admin").1, &["different scope"]);
    assert_eq!(exec("shop").0, 0);

    assert_has(
        &invoke(&node, "bank", "shop-root", SYNC),
        &["status=200", "done"],
    );

    // Every local user can connect to the endpoint of an instance on the host network.
    let allowed = invoke(&node, "shop-root", "bank", SYNC);
    assert_has(&allowed, &["status=200", "done"]);
    let borrowed = allowed
        .split(' ')
        .find(|word| word.starts_with("http://"))
        .expect("a URL");
    let mut thief = Command::new("curl");
    thief.args([
        "-s",
        "--noproxy",
        "*",
        "-w",
        "status=%{http_code}",
        "-d",
        "{}",
        borrowed,
    ]);
    assert_has(&outcome(thief.uid(1)).1, &["status=403", "another user"]);

    let preview = json!({"preview_ttl_seconds": 3600, "components": {"bank--pr-app": {"definition": function(&image, &[])}}});
    assert_eq!(
        call(&node, &admin, "PUT projects/bank--pr", &preview).0,
        200
    );
    node.until("a preview cannot invoke production", || {
        invoke(&node, "bank--pr-app", "bank", SYNC).contains("is isolated")
    });

    // A dependency that an admin declared survives the token's next deployment.
    let mut granted = function(&image, &["shop-root"]);
    put(&node, &admin, "shop-pay", &granted);
    granted["env"] = json!({"VERSION": "2"});
    put(&node, &ci, "shop-pay", &granted);
    assert_has(
        &invoke(&node, "shop-pay", "shop-root", SYNC),
        &["status=200", "done"],
    );
}

#[test]
#[ignore = "requires Docker"]
fn stale_instance_cannot_call_a_function_that_became_privileged() {
    let (image, node) = (TestImage::of_function(), Daemon::start("docker"));
    let admin = token(&node, "admin", "admin", &[]);
    let ci = token(&node, "ci", "deploy", &[]);
    put(&node, &admin, "vault", &function(&image, &[]));
    put(&node, &ci, "stale", &function(&image, &["vault"]));
    let mesh = || post(&node, "stale", "http://vault/ping", SYNC);
    assert_has(&mesh(), &["status=200", "done"]);

    // The admin's revision never becomes ready, so the token's instance keeps serving.
    let mut never_ready = function(&image, &[]);
    never_ready["entrypoint"] = json!(["/bin/sh", "-c", "sleep 1000"]);
    put(&node, &admin, "stale", &never_ready);
    put(&node, &admin, "vault", &privileged(&image));

    assert_has(&mesh(), &["status=403", "privileged"]);
    assert_has(
        &invoke(&node, "stale", "vault", SYNC),
        &["status=403", "token ci"],
    );
}
