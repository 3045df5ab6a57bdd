//! What an instance can call through the Lambda API.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::assert_root;
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::maelctl::code_and_text;
use crate::support::tokens::{call, token};
use crate::support::workstation::{assert_has, outcome};

const SYNC: &str = "RequestResponse";

fn function(image: &TestImage, uses: &[&str]) -> Value {
    json!({"kind": "function", "image": image.name, "pull": "never", "uses": uses})
}

fn invoke(node: &Daemon, from: &str, to: &str, kind: &str) -> String {
    let url = format!("$AWS_ENDPOINT_URL_LAMBDA/2015-03-31/functions/{to}/invocations");
    let event = json!({"do": "post", "url": url, "type": kind}).to_string();
    code_and_text(node, &["invoke", from, "-d", &event]).1
}

#[test]
#[ignore = "requires root and Docker"]
fn function_invokes_only_its_project_and_its_uses_whoever_deployed_it() {
    assert_root();
    let image = TestImage::of_function();
    let node = Daemon::start("docker");
    let admin = token(&node, "admin", "admin", &[]);
    let ci = token(&node, "ci", "deploy", &["shop"]);
    let mut on_host = function(&image, &[]);
    on_host["network"] = "host".into();
    node.put("components", "root", &on_host);
    node.put("components", "bank", &function(&image, &[]));
    let release = |token: &str, web: &Value| {
        let spec = json!({"components": {
            "shop-web": {"definition": web},
            "shop-cart": {"definition": function(&image, &[])},
        }});
        let (status, body) = call(&node, token, "PUT projects/shop", &spec);
        assert_eq!(status, 200, "{body}");
        node.until("the release is done", || {
            node.get_json("/v1/projects/shop")["state"] == "done"
        });
    };
    release(&ci, &function(&image, &[]));

    assert_has(
        &invoke(&node, "shop-web", "shop-cart", "Event"),
        &["status=202"],
    );
    node.until("the event is delivered", || {
        code_and_text(&node, &["logs", "shop-cart"])
            .1
            .contains("pinged")
    });
    assert_has(
        &invoke(&node, "shop-web", "shop-cart", SYNC),
        &["status=200", "done"],
    );
    assert_has(
        &invoke(&node, "shop-web", "cart", SYNC),
        &["status=200", "done"],
    );
    assert_has(&invoke(&node, "bank", "cart", SYNC), &["status=404"]);
    // Placeholder keys would hide the instance role of a function on the host's network.
    for (function, has_keys) in [("bank", true), ("root", false)] {
        let (_, variables) = code_and_text(&node, &["invoke", function, "-d", r#"{"do": "env"}"#]);
        assert_has(&variables, &["AWS_LAMBDA_FUNCTION_MEMORY_SIZE=3008"]);
        assert_eq!(variables.contains("AWS_ACCESS_KEY_ID="), has_keys);
    }
    for kind in [SYNC, "Event", "DryRun"] {
        for (caller, callee) in [("shop-web", "bank"), ("bank", "root")] {
            assert_has(
                &invoke(&node, caller, callee, kind),
                &["status=403", "is in another project"],
            );
        }
    }

    // Every local user can connect to the endpoint of an instance on the host network.
    let allowed = invoke(&node, "root", "root", "DryRun");
    assert_has(&allowed, &["status=204"]);
    let borrowed = allowed
        .split(' ')
        .find(|word| word.starts_with("http://"))
        .expect("a URL");
    let mut thief = Command::new("curl");
    thief.args(["-s", "--noproxy", "*", "-w", "status=%{http_code}"]);
    thief.args(["-d", "{}", borrowed]);
    assert_has(&outcome(thief.uid(1)).1, &["status=403", "another user"]);

    // A dependency that an admin declared survives the token's next deployment.
    let mut granted = function(&image, &["root"]);
    release(&admin, &granted);
    granted["env"] = json!({"VERSION": "2"});
    release(&ci, &granted);
    assert_has(
        &invoke(&node, "shop-web", "root", SYNC),
        &["status=200", "done"],
    );
}
