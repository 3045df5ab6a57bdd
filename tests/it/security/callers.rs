//! What an API token can read and run, and for how long.

use serde_json::{Value, json};

use crate::access::{call, token};
use crate::support::daemon::Daemon;

#[test]
fn token_expires_no_later_than_its_parent() {
    let node = Daemon::start("process");
    let parent = token(&node, "parent", "admin", &[]);
    let spec = json!({"role": "admin", "valid_ms": 86_400_000});
    assert_eq!(call(&node, &parent, "POST tokens/child", &spec).0, 200);
    let tokens: Value = node.get_json("/v1/tokens");
    assert_eq!(
        tokens["items"][0]["expires_at"],
        tokens["items"][1]["expires_at"]
    );
}
