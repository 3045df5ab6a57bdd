//! Local paths that containers write to, across releases.

use std::fs;

use super::SampleProject;
use crate::support::machines::DockerHosts;
use crate::support::workstation::{assert_has, laptop};

const FILE: &str = "x-app: &app
  image: sample-web:1
  entrypoint: [sh, -c, '! grep -r broken /conf && exec busybox httpd -f -p 8080']
  healthcheck: {disable: true}
  expose: [8080]
  stop_grace_period: 1s
services:
  app: {<<: *app, volumes: ['.:/site', /site/node_modules]}
  web:
    <<: *app
    user: '1000'
    deploy: {replicas: 2}
    volumes: ['./data:/data', './web.conf:/conf/main', './conf.d:/conf/more']
";

impl SampleProject<'_> {
    /// Runs a script in a service and returns its output.
    fn sh(&self, service: &str, script: &str) -> String {
        let mut command = self.laptop.command(&format!("exec m-{service} -- sh -ec"));
        command
            .arg(script)
            .env("MAEL_NODE", crate::support::maelctl::address(self.node()));
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Writes local files, given as `PATH=CONTENT`.
    fn write(&self, files: &str) {
        for (path, content) in files.split(' ').filter_map(|file| file.split_once('=')) {
            self.laptop.write(&format!("m/{path}"), content);
        }
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn local_edits_and_writes_of_containers_are_both_kept() {
    let machines = DockerHosts::start("mounts", 2);
    let cluster = &machines.cluster();
    let laptop = &laptop();
    let m = SampleProject {
        laptop,
        cluster,
        name: "m",
        file: "m/compose.yaml",
    };
    laptop.write(".gitignore", "*");
    laptop.write(m.file, FILE);
    m.write("code=1 both=1 old/file=1 web.conf=1 data/db=\0 data/photo=1 .git/HEAD=1 .maelignore=*.key a.key=1");
    for path in ["m/data", "m/web.conf"] {
        std::os::unix::fs::chown(laptop.path(path), Some(1000), None).expect("root");
    }
    m.apply(0, "");
    m.sh("web", "printf w >/data/upload; printf w >>/conf/main");
    let script = "cd /site; test ! -e .git; test ! -e a.key; cat data/upload web.conf; printf w >both; printf w >>data/db";
    assert_eq!(m.sh("app", script), "w1w");
    m.write("code=1");
    assert_has(&m.apply(0, ""), &["no changes"]);

    // The merge base moves with the volume.
    let is_on_first = machines.engines[0].volumes().join("m_data").exists();
    m.run(
        0,
        &format!("volume move m_data n{} --yes", u8::from(is_on_first)),
    );
    m.write("code=2 both=2");
    fs::remove_dir_all(laptop.path("m/old")).expect("removed");
    let refusal = m.apply(6, "--yes");
    assert_has(&refusal, &["/site/both", "--on-conflict"]);
    assert!(!refusal.contains("/site/code"), "{refusal}");
    assert_eq!(m.sh("app", "cd /site; cat code both"), "1w");
    m.apply(0, "--on-conflict keep");
    assert_eq!(
        m.sh("app", "cd /site; test ! -e old; cat code both web.conf"),
        "2w1w"
    );

    m.write("data/db=\0stale");
    assert_has(
        &m.apply(6, "--on-conflict overwrite"),
        &["corrupt a database"],
    );
    fs::remove_dir_all(laptop.path("m/data")).expect("removed");
    assert_has(&m.apply(0, ""), &["no changes"]);

    laptop.edit(m.file, "./data:/data", "./renamed:/data");
    assert_has(&m.apply(6, ""), &["its data is in volume m_data"]);
    assert_has(
        &m.apply(6, "--allow-empty"),
        &["unmounting volume", "/data/upload"],
    );
    laptop.write(m.file, FILE);

    // A planted link is replaced, not followed.
    m.sh(
        "app",
        &format!("busybox ln -s {} /site/link", laptop.path("m").display()),
    );
    m.write("code=3 web.conf=3 link/planted=3");
    m.apply(0, "--on-conflict overwrite");
    assert!(!laptop.path("m/planted").exists());
    assert_eq!(
        m.sh("app", "cd /site; cat link/planted web.conf data/*"),
        "33\0w1w"
    );

    m.write("web.conf=broken conf.d/new=broken");
    m.apply(1, "");
    m.node().until("the files are reverted", || {
        m.sh("web", "cat /conf/main; ls /conf/more") == "3"
    });
    m.run(0, "rollback m --to 2 --yes");
    assert_eq!(m.sh("app", "cd /site; cat code both data/upload"), "2ww");
}
