//! Off-site backups to an S3 server: disaster recovery, bad input and garbage collection.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::Fleet;
use crate::support::daemon::{Daemon, binary};
use crate::support::engine::IMAGE;
use crate::support::maelctl;
use crate::support::netns::SWITCH;
use crate::support::s3::{CREDENTIALS, S3Server};
use crate::support::workstation::{Workstation, assert_has, outcome};

/// A bucket, and the workstation that has its recovery file, named `key`.
struct Bucket {
    server: S3Server,
    url: String,
    laptop: Workstation,
}

impl Bucket {
    async fn configure(host: Ipv4Addr, node: &Daemon) -> Self {
        let server = S3Server::start(host).await;
        let url = server.url("backup");
        let laptop = Workstation::new();
        for (name, value) in CREDENTIALS {
            laptop.expect(0, node, &format!("secret put {name}={value}"));
        }
        laptop.expect(0, node, &put(&url, "key"));
        Self {
            server,
            url,
            laptop,
        }
    }

    fn restore(&self, url: &str, key: &str, data_dir: &Path) -> Command {
        let mut command = Command::new(binary());
        command.args(["restore", url]).envs(CREDENTIALS);
        command.arg("--key-file").arg(self.laptop.path(key));
        command.arg("--data-dir").arg(data_dir);
        command
    }

    fn restic(&self, args: &[&str]) -> String {
        let key = std::fs::read(self.laptop.path("key")).expect("a recovery file");
        let key: Value = serde_json::from_slice(&key).expect("JSON");
        let output = Command::new("restic")
            .args(["--no-cache", "--repo", key["url"].as_str().expect("a URL")])
            .args(args)
            .env(
                "RESTIC_PASSWORD",
                key["password"].as_str().expect("a password"),
            )
            .envs(CREDENTIALS)
            .current_dir(self.laptop.path(""))
            .output()
            .expect("restic");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    fn snapshots(&self, tag: &str) -> Vec<Value> {
        let json = self.restic(&["snapshots", "--no-lock", "--json", "--tag", tag]);
        serde_json::from_str(&json).expect("a list")
    }
}

fn put(url: &str, key: &str) -> String {
    format!("backup put {url} --cfg AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY --recovery-file {key}")
}

fn await_task(node: &Daemon, task: &str) {
    node.until(task, || {
        node.get_json("/v1/backup")[task]["succeeded_at"].is_string()
    });
}

fn await_problem(node: &Daemon, text: &str) {
    node.until(text, || {
        maelctl::code_and_text(node, &["status", "-o", "json"])
            .1
            .contains(text)
    });
}

#[tokio::test]
#[ignore = "requires root, dockerd, restic and an S3 server"]
async fn a_drill_recovers_an_uploaded_image_and_a_volume_while_production_runs() {
    let mut fleet = Fleet::powered_off("drill", 2);
    fleet.boot(0);
    let bucket = Bucket::configure(SWITCH, fleet.node(0)).await;
    let laptop = &bucket.laptop;
    laptop.write("app/Dockerfile", &format!("FROM {IMAGE}\nCOPY built /\n"));
    laptop.write("app/built", "only in the uploaded image");
    let service = json!({
        "build": "app", "environment": {"BIND": "0.0.0.0", "PORT": "8080"}, "expose": [8080], "volumes": ["data:/data"],
    });
    let project = json!({"name": "p", "services": {"db": service}, "volumes": {"data": {}}});
    laptop.write("compose.yaml", &project.to_string());
    let engine = fleet.machines.engines[0].host();
    let mut deploy = laptop.command("deploy --yes");
    deploy.env("MAEL_NODE", maelctl::address(fleet.node(0)));
    let (code, text) = outcome(deploy.env("DOCKER_HOST", engine));
    assert_eq!(code, 0, "{text}");
    let component = fleet.node(0).get_json("/v1/components/p-db");
    assert_eq!(component["definition"]["pull"], "cluster");
    fleet.ok(0, "cluster rotate --yes");
    fleet.ok(0, "secret put AWS_SECRET_ACCESS_KEY=changed-after-put");
    fleet.write(0, "p_data", "first");
    fleet.ok(0, "backup run");

    // A new snapshot becomes recoverable without `backup run`.
    fleet.write(0, "p_data", "second");
    fleet.ok(0, "volume snapshot p_data");
    let uploads = bucket.snapshots("volume=p_data");
    let id = uploads
        .last()
        .and_then(|snapshot| snapshot["short_id"].as_str());
    fleet.until("a state backup lists the snapshot", || {
        let args = [
            "dump",
            "--no-lock",
            "--tag=state",
            "latest",
            "/manifest.json",
        ];
        bucket.restic(&args).contains(id.expect("an upload"))
    });

    let production = fleet.cluster.take(0).expect("a running host");
    let (code, text) = outcome(&mut bucket.restore(&bucket.url, "key", &fleet.data_dir(1)));
    assert!(code == 0 && text.contains("volume restore --all"), "{text}");
    fleet.boot(1);
    await_problem(fleet.node(1), "Backups are paused");
    fleet.fails(1, "backup run", "backup repository is read-only");
    assert!(!fleet.volume_dir(1, "p_data").exists());
    fleet.ok(1, "volume restore --all --yes");
    fleet.await_ready("p-db");
    let row = std::fs::read_to_string(fleet.volume_dir(1, "p_data").join("row"));
    assert_eq!(row.expect("a file"), "second");

    // Replicas in the previous repository do not count for a new one.
    let key = laptop.path("key2");
    fleet.ok(
        1,
        &format!("secret put AWS_SECRET_ACCESS_KEY={}", CREDENTIALS[1].1),
    );
    fleet.ok(1, "volume set p_data --every off");
    let is_off_site = || {
        let text = fleet.ok(1, "volume show p_data");
        let (_, snapshots) = text.split_once("STORED ON").unwrap_or_default();
        snapshots.contains("off-site")
    };
    assert!(is_off_site());
    fleet.ok(1, &put(&bucket.server.url("other"), &key.to_string_lossy()));
    assert!(!is_off_site());
    assert_eq!(production.get_json("/v1/backup")["problem"], Value::Null);
}

#[tokio::test]
#[ignore = "requires root, dockerd, restic and an S3 server"]
async fn an_upload_that_hangs_delays_no_restore_and_is_caught_up() {
    let fleet = Fleet::start("hanging", 1);
    let _bucket = Bucket::configure(SWITCH, fleet.node(0)).await;
    fleet.deploy("db", "data");
    fleet.write(0, "data", "first");

    let mut manual = fleet.hold(0, "volume snapshot data", 0, "copy");
    fleet.write(0, "data", "second");
    fleet.ok(0, "volume restore data --yes");
    assert_eq!(fleet.read(0, "db"), "first");
    fleet.write(0, "data", "third");
    fleet.ok(0, "volume set data --every 10s");
    let scheduled = || {
        let mut all = fleet.snapshots(0, "data").into_iter();
        all.find(|it| it["trigger"] == "scheduled")
    };
    fleet.until("the schedule goes on", || scheduled().is_some());

    fleet.release(0, "copy");
    assert!(manual.wait().expect("a status").success());
    fleet.until("the backup has caught up", || {
        scheduled().is_some_and(|it| it["stored_on"].to_string().contains("off-site"))
    });
}

#[tokio::test]
#[ignore = "requires restic and an S3 server"]
async fn bad_input_changes_nothing_and_an_outage_is_a_problem() {
    let node = Daemon::start("process");
    let bucket = Bucket::configure(Ipv4Addr::LOCALHOST, &node).await;
    let laptop = &bucket.laptop;
    let url = bucket.url.as_str();
    let mode = laptop.path("key").metadata().expect("a file").mode();
    assert_eq!(mode & 0o777, 0o600);
    laptop.write("wrong", r#"{"url": "", "password": "wrong"}"#);
    laptop.expect(0, &node, "cfg put RESTIC_PASSWORD_COMMAND=id");
    let unreachable = "s3:http://127.0.0.1:1/backup";
    for (line, error) in [
        (put(url, "new"), "wrong key"),
        (put(url, "wrong"), "wrong key"),
        (put(unreachable, "new"), "check the URL"),
        (put("bucket", "new"), "must start with"),
        (
            put(url, "new") + " --cfg RESTIC_PASSWORD_COMMAND",
            "only these variable names",
        ),
    ] {
        let (code, text) = laptop.run(&node, &line);
        assert!(code != 0 && text.contains(error), "{line}: {text}");
        assert!(!laptop.path("new").exists());
    }
    assert_has(&laptop.expect(0, &node, "backup run"), &[url]);

    let dir = laptop.path("restored");
    let assert_fails = |command: &mut Command, error: &str| {
        let (code, text) = outcome(command);
        assert!(code != 0 && text.contains(error) && !dir.exists(), "{text}");
    };
    assert_fails(&mut bucket.restore(url, "wrong", &dir), "wrong key");
    for url in [unreachable, &bucket.server.url("empty")] {
        assert_fails(&mut bucket.restore(url, "key", &dir), "check the URL");
    }
    if bucket.server.checks_credentials {
        let mut restore = bucket.restore(url, "key", &dir);
        assert_fails(restore.env("AWS_SECRET_ACCESS_KEY", "wrong"), "credentials");
    }

    drop(bucket.server);
    assert_has(&laptop.expect(1, &node, "backup run"), &["incomplete"]);
    await_problem(&node, "The backup of the cluster state failed");
    laptop.expect(0, &node, "backup rm --yes");
    node.until("the problem is resolved", || {
        laptop.run(&node, "status").0 == 0
    });
}

#[tokio::test]
#[ignore = "requires restic and an S3 server"]
async fn pruning_spares_recent_uploads_and_the_data_of_other_clusters() {
    let node = Daemon::start("process");
    let bucket = Bucket::configure(Ipv4Addr::LOCALHOST, &node).await;
    await_task(&node, "prune");
    let state = bucket.snapshots("state").remove(0);
    let own = state["tags"][0].as_str().expect("the lineage");
    let other = "lineage=1";
    let old = "--time=2020-01-01 00:00:00";
    let plant = |name: &str, lineage: &str, flag: &str| {
        bucket.restic(&[
            "backup",
            &format!("--tag={name},{lineage},planted"),
            flag,
            "manifest.json",
        ]);
    };
    bucket.laptop.write("manifest.json", "data");
    plant("expired", own, old);
    plant("recent", own, "--force");
    plant("foreign", other, old);
    plant("inherited", own, old);
    let manifest = json!({"volumes": [bucket.snapshots("inherited")[0]["short_id"]]});
    bucket.laptop.write("manifest.json", &manifest.to_string());
    plant("state", other, old);

    // A new configuration makes all tasks due.
    bucket.laptop.expect(0, &node, &put(&bucket.url, "key"));
    await_task(&node, "prune");
    await_task(&node, "check");
    let left = bucket.snapshots("planted");
    let mut left: Vec<_> = left
        .iter()
        .filter_map(|snapshot| snapshot["tags"][0].as_str())
        .collect();
    left.sort_unstable();
    assert_eq!(left, ["foreign", "inherited", "recent", "state"]);

    let mut restore = bucket.restore(&bucket.url, "key", &bucket.laptop.path("restored"));
    let id = state["short_id"].as_str().expect("an ID");
    assert_has(&outcome(&mut restore).1, &["several clusters", id]);
    let (code, text) = outcome(restore.args(["--at", id]));
    assert_eq!(code, 0, "{text}");
}
