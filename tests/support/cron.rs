//! Schedules whose runs the sample component records in a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use maelstrom_base::time::Wall;
use serde_json::{Value, json};

use super::components::{merged, testapp_with};
use super::daemon::Daemon;
use super::read_log;
use super::sample::build_dir;

pub const EVERY_SECOND: &str = "* * * * * *";

/// A request as the component received it.
pub struct CronDelivery {
    /// Arrival time in Unix milliseconds.
    pub received_ms: u64,
    headers: BTreeMap<String, String>,
}

impl CronDelivery {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub fn planned(&self) -> u64 {
        let at = Wall::parse(self.header("maelstrom-planned-at"));
        at.expect("a time").0
    }
}

pub fn fired(record: &Path) -> Vec<CronDelivery> {
    let text = read_log(record);
    let lines = text.lines().map(|line| {
        let mut parts = line.split('\t');
        let received_ms = parts
            .next()
            .and_then(|received_ms| received_ms.parse().ok())
            .expect("a time");
        let headers = parts.filter_map(|part| part.split_once(": "));
        CronDelivery {
            received_ms,
            headers: headers
                .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
                .collect(),
        }
    });
    lines.collect()
}

/// Counts deliveries per scheduled time.
pub fn planned(fired: &[CronDelivery]) -> BTreeMap<u64, usize> {
    let mut all = BTreeMap::new();
    fired
        .iter()
        .for_each(|delivery| *all.entry(delivery.planned()).or_default() += 1);
    all
}

pub fn record(test: &str, source: &str) -> PathBuf {
    let path = build_dir().join(format!("cron-{}-{test}-{source}", std::process::id()));
    let _ = std::fs::remove_file(&path);
    path
}

pub fn component(node: &Daemon) {
    let document = testapp_with(&json!({"concurrency": 8, "memory": "16MiB"}));
    node.put("components", "job", &document);
}

pub fn schedule(node: &Daemon, name: &str, record: &Path, more: Value) {
    let path = format!("/record?path={}", record.display());
    let cron = merged(json!({"schedule": EVERY_SECOND, "path": path}), &more);
    node.put("sources", name, &json!({"component": "job", "cron": cron}));
}

pub fn runs(node: &Daemon, name: &str) -> Vec<Value> {
    node.list(&format!("/v1/sources/{name}/runs"))
}
