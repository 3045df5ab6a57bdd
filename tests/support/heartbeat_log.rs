//! Heartbeat log of instances, used to check that no two ran concurrently.

#![allow(dead_code, unreachable_pub, reason = "shared by tests only")]

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::{Value, json};

/// A file to which all instances of a component append their ids.
pub struct HeartbeatLog(PathBuf);

impl HeartbeatLog {
    pub fn new(test: &str) -> Self {
        let path =
            std::env::temp_dir().join(format!("maelstrom-witness-{}-{test}", std::process::id()));
        let _ = std::fs::remove_file(&path);
        Self(path)
    }

    /// The definition of a component that writes to this file.
    pub fn component(&self, more: &Value) -> String {
        let mut doc = json!({
            "command": [super::cluster::sample::testapp()],
            "min": 1,
            "env": {"WITNESS": self.0},
            "stop": {"grace": "2s"},
        });
        for (key, value) in more.as_object().into_iter().flatten() {
            match (&mut doc[key.as_str()], value) {
                (Value::Object(old), Value::Object(new)) => old.extend(new.clone()),
                (old, new) => *old = new.clone(),
            }
        }
        doc.to_string()
    }

    /// Returns the logged instance IDs in order, with consecutive duplicates removed.
    pub fn stretches(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.0).unwrap_or_default();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.dedup();
        lines
    }

    /// Returns the ID of the instance that wrote the latest heartbeat.
    pub fn last(&self) -> Option<String> {
        self.stretches().pop()
    }

    /// Asserts that the heartbeats of different instances never interleave, which would mean that
    /// they ran concurrently.
    pub fn assert_no_overlap(&self) {
        let stretches = self.stretches();
        let ids: BTreeSet<&String> = stretches.iter().collect();
        assert_eq!(
            ids.len(),
            stretches.len(),
            "two lived at once: {stretches:#?}"
        );
    }
}

impl Drop for HeartbeatLog {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
