//! Image registry credentials.

use serde_json::json;

use crate::support::daemon::Daemon;
use crate::support::maelctl::{code_and_text, expect};

#[test]
fn registry_password_does_not_follow_the_image_to_another_registry() {
    let node = &Daemon::start("process");
    let credentials = json!({"username": "u", "password": "hush"});
    let shop = json!({"image": "a.test/shop:1", "pull": "never", "credentials": credentials});
    node.put("components", "shop", &shop.to_string());
    let (code, text) = code_and_text(node, &["comp", "set", "shop", "--image", "b.test/shop:1"]);
    assert!(code != 0 && text.contains("credentials.password"), "{text}");
    expect(0, node, "comp set shop --image a.test/shop:2");
}
