//! Pre-deploy jobs, and Ctrl-C while waiting for a job.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Child;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, kill};
use crate::support::maelctl::spawn;
use crate::support::read_log;
use crate::support::sample::testapp;
use crate::support::successor::SuccessorProcess;

/// Waits for exit and returns the exit code and output.
fn end(child: Child) -> (i32, String) {
    let output = child.wait_with_output().expect("it ends");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

fn interrupt(child: &Child) {
    kill(child.id(), "INT").expect("signalled");
}

/// Puts a job that logs its start and exit. It exits when the file `go` appears, or on Ctrl-C.
fn put_job(node: &Daemon, dir: &Path) {
    let dir = dir.display();
    let script = format!(
        "trap 'echo asked >> {dir}/said; exit 7' INT; echo begin >> {dir}/said; \
         until test -e {dir}/go; do sleep 0.05; done; echo end >> {dir}/said"
    );
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    node.put("components", "migrate", &job);
}

#[test]
fn concurrent_deploys_serialize_their_jobs() {
    let cluster = Cluster::start("deploys", 3);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    let dir = one.dir.clone();
    put_job(one, &dir);
    cluster.everywhere("/v1/components/migrate", 200);
    let app = testapp().display().to_string();
    let put = |node: &Daemon, mark: &str| {
        let env = format!("MARK={mark}");
        let args = [
            "comp",
            "put",
            "shop",
            "--command",
            &app,
            "--before",
            "migrate",
        ];
        spawn(node, &[&args[..], &["--env", &env]].concat())
    };
    let first = put(one, "1");
    cluster.until("the first job runs", || {
        read_log(&dir.join("said")) == "begin\n"
    });
    let document = json!({"command": [app], "before": "migrate", "env": {"MARK": "3"}});
    let (status, refusal) = two.api("PUT", "/v1/components/shop", &document.to_string());
    assert_eq!(status, 409, "{refusal}");
    assert!(refusal.contains("running job migrate since"), "{refusal}");
    let mut second = put(two, "2");
    let mut progress = BufReader::new(second.stderr.as_mut().expect("piped")).lines();
    assert!(progress.any(|line| line.expect("text").contains("waiting: component shop")));
    assert_eq!(read_log(&dir.join("said")), "begin\n");
    std::fs::write(dir.join("go"), "").expect("written");
    let ended = [first, second].map(end);
    assert_eq!(ended.each_ref().map(|(code, _)| *code), [0, 0], "{ended:?}");
    assert_eq!(read_log(&dir.join("said")), "begin\nend\nbegin\nend\n");
    let shop = two.get_json("/v1/components/shop");
    assert_eq!(shop["definition"]["env"]["MARK"], "2", "{shop}");
}

#[test]
fn a_restart_and_an_upgrade_wait_for_a_deploy_whose_job_runs() {
    let daemon = Daemon::start("process");
    let dir = daemon.dir.clone();
    let app = testapp().display().to_string();
    put_job(&daemon, &dir);
    daemon.put("components", "shop", &json!({"command": [app]}));
    let args = [
        "comp", "set", "shop", "--before", "migrate", "--env", "MARK=2",
    ];
    let deploy = spawn(&daemon, &args);
    daemon.until("the job runs", || read_log(&dir.join("said")) == "begin\n");
    let restart = json!({"labels": {"restarted": "now"}}).to_string();
    let restart = || daemon.api("PATCH", "/v1/components/shop", &restart).0;
    assert_eq!(restart(), 409);
    daemon.signal("USR2");
    daemon.until("the upgrade waits", || {
        daemon.log().contains("until a pre-deploy job finishes")
    });
    std::fs::write(dir.join("go"), "").expect("written");
    let ended = end(deploy);
    let _successor = SuccessorProcess::of(&daemon);
    assert_eq!(ended.0, 0, "{ended:?}\n{}", daemon.log());
    daemon.until("it answers", || daemon.is_responsive());
    daemon.until("the restart is accepted", || restart() == 200);
    let shop = daemon.get_json("/v1/components/shop");
    assert_eq!(shop["definition"]["env"]["MARK"], "2", "{shop}");
    assert_eq!(shop["definition"]["labels"]["restarted"], "now", "{shop}");
    assert_eq!(read_log(&dir.join("said")), "begin\nend\n");
}

#[test]
fn simultaneous_deploys_at_all_nodes_never_overlap_their_jobs() {
    let cluster = Cluster::start("deploy-race", 3);
    let log = cluster.nodes[0].dir.join("said");
    let script = format!("echo begin >> {0}; sleep 1; echo end >> {0}", log.display());
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    cluster.nodes[0].put("components", "migrate", &job);
    cluster.everywhere("/v1/components/migrate", 200);
    let deploys = cluster
        .nodes
        .iter()
        .zip(["shop", "shop", "admin"])
        .map(|(node, name)| {
            let line = format!(
                "comp put {name} --command true --before migrate --env NODE={}",
                node.http
            );
            spawn(node, &line.split(' ').collect::<Vec<_>>())
        });
    for deploy in deploys.collect::<Vec<_>>() {
        let (code, text) = end(deploy);
        assert_eq!(code, 0, "{text}");
    }
    assert_eq!(read_log(&log), "begin\nend\n".repeat(3));
}

#[test]
fn a_deploy_survives_a_crash_of_its_node_and_runs_its_job_once() {
    let daemon = Daemon::start("process");
    let dir = daemon.dir.clone();
    let site = daemon.site.clone();
    put_job(&daemon, &dir);
    let args = ["comp", "put", "shop", "--command=true", "--before=migrate"];
    let mut deploy = spawn(&daemon, &args);
    daemon.until("the job runs", || read_log(&dir.join("said")) == "begin\n");
    deploy.kill().expect("killed");
    end(deploy);
    let daemon = Daemon::start_at(daemon.kill_9(), "process", site, &[]);
    std::fs::write(dir.join("go"), "").expect("written");
    daemon.until("the component exists", || {
        daemon.api("GET", "/v1/components/shop", "").0 == 200
    });
    assert_eq!(read_log(&dir.join("said")), "begin\nend\n");
}

#[test]
fn ctrl_c_ends_the_job_of_a_run_and_of_a_deploy_and_waits_for_its_result() {
    let daemon = Daemon::start("process");
    let dir = daemon.dir.clone();
    put_job(&daemon, &dir);
    let app = testapp().display().to_string();
    let deploy = [
        "comp",
        "put",
        "shop",
        "--command",
        &app,
        "--before",
        "migrate",
    ];
    for (args, code, text) in [
        (&["run", "migrate"][..], 7, "stopping the job"),
        (&deploy[..], 1, "the job exited with code 7"),
    ] {
        std::fs::write(dir.join("said"), "").expect("written");
        let child = spawn(&daemon, args);
        daemon.until("the job runs", || read_log(&dir.join("said")) == "begin\n");
        interrupt(&child);
        let ended = end(child);
        assert_eq!(read_log(&dir.join("said")), "begin\nasked\n", "{ended:?}");
        assert!(ended.0 == code && ended.1.contains(text), "{ended:?}");
    }
    assert_eq!(daemon.api("GET", "/v1/components/shop", "").0, 404);
}

#[test]
fn maelctl_run_has_the_exit_code_of_its_job_although_the_daemon_was_killed() {
    let daemon = Daemon::start("process");
    let dir = daemon.dir.clone();
    put_job(&daemon, &dir);
    let run = spawn(&daemon, &["run", "migrate"]);
    daemon.until("the job runs", || read_log(&dir.join("said")) == "begin\n");
    let site = daemon.site.clone();
    let daemon = Daemon::start_at(daemon.kill_9(), "process", site, &[]);
    std::fs::write(dir.join("go"), "").expect("written");
    let ended = end(run);
    assert_eq!(ended.0, 0, "{ended:?}\n{}", daemon.log());
    assert_eq!(read_log(&dir.join("said")), "begin\nend\n");
}
