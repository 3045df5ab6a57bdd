//! Kills the daemon at each step of a release. It must then resume the release by itself, and keep
//! the planner's rules.

use std::process::Command;

use super::Fleet;
use crate::support::workstation::{laptop, outcome};

/// Signs its volume for as long as it lives. It waits for the test at the point that `HOLD` names.
const SERVICE: &str = r#"
hold() {
  [ "$HOLD" = "$1" ] || return 0
  touch /dev/shm/held
  until [ -e /dev/shm/free ]; do sleep 0.1; done
}
trap 'hold stop; exit' TERM
[ ! -d /data ] || while sleep 0.05; do echo "$1" >>/data/signatures; done &
[ ! -d /runs ] || echo run >>/runs/log
hold start
[ ! -d /runs ] || exit 0
httpd -p 8080 -h /etc
while sleep 0.1; do :; done
"#;

const HEAD: &str = "name: shop
x-app: &app
  image: sample-web:1
  entrypoint: [sh, /service.sh]
  configs: [{source: script, target: /service.sh}]
  stop_grace_period: 5m
x-server: &server
  <<: *app
  healthcheck: {test: 'wget -qO- http://127.0.0.1:8080/hostname'}
configs: {script: {file: service.sh}}
volumes: {data: {}, runs: {}}
services:
";

const BEFORE: &str = "
  db: {<<: *server, command: [db], volumes: ['data:/data'], environment: [HOLD=stop]}
  old: {<<: *server, environment: [HOLD=stop]}
  web: {<<: *server, depends_on: [db]}
";

/// Renames the database, adds a migration, changes `web` and removes `old`.
const AFTER: &str = "
  database: {<<: *server, command: [database], volumes: ['data:/data'], environment: [HOLD=start]}
  migrate:
    <<: *app
    volumes: ['runs:/runs']
    environment: [HOLD=start]
    depends_on: {database: {condition: service_healthy}}
  web:
    <<: *server
    environment: [HOLD=start]
    depends_on: {migrate: {condition: service_completed_successfully}}
";

fn docker(fleet: &Fleet, line: &str) -> (i32, String) {
    let mut command = Command::new("docker");
    command.args(["--host", &fleet.machines.engines[0].host()]);
    outcome(command.args(line.split(' ')))
}

/// The running containers of a service.
fn containers(fleet: &Fleet, service: &str) -> Vec<String> {
    let (_, ids) = docker(fleet, &format!("ps --quiet --filter name=-shop-{service}-"));
    ids.lines().map(str::to_owned).collect()
}

fn is_held(fleet: &Fleet, service: &str) -> bool {
    let mut all = containers(fleet, service).into_iter();
    all.any(|id| docker(fleet, &format!("exec {id} test -e /dev/shm/held")).0 == 0)
}

/// Lets a service continue. The restarted daemon may have replaced its container.
fn free(fleet: &Fleet, service: &str) {
    for id in containers(fleet, service) {
        docker(fleet, &format!("exec {id} touch /dev/shm/free"));
    }
}

fn crash(fleet: &mut Fleet) {
    fleet.kill_daemon(0);
    fleet.boot_all();
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_release_survives_a_kill_at_each_step() {
    let mut fleet = Fleet::start("kill-release", 1);
    let laptop = laptop();
    laptop.write("service.sh", SERVICE);
    laptop.write("compose.yaml", &[HEAD, BEFORE].concat());
    laptop.expect(0, fleet.node(0), "deploy");

    laptop.write("compose.yaml", &[HEAD, AFTER].concat());
    std::fs::write(fleet.restic_file(0, "hold-backup"), "").expect("a file");
    laptop.expect(0, fleet.node(0), "deploy --prune --detach");
    crash(&mut fleet);

    fleet.until("the snapshot is taken", || {
        fleet.restic_file(0, "held").exists()
    });
    fleet.kill_daemon(0);
    fleet.release(0, "backup");
    fleet.boot_all();

    let steps = ["db", "database", "migrate", "web", "old"];
    for (index, service) in steps.into_iter().enumerate() {
        fleet.until(&format!("it is the turn of {service}"), || {
            steps[..index].iter().for_each(|done| free(&fleet, done));
            is_held(&fleet, service)
        });
        crash(&mut fleet);
        for later in &steps[index + 1..] {
            assert!(!is_held(&fleet, later), "{later} overtook {service}");
        }
    }
    free(&fleet, "old");
    let shown = fleet.ok(0, "project show shop --wait");

    let counts = steps.map(|service| containers(&fleet, service).len());
    assert_eq!(counts, [0, 1, 0, 1, 0], "{shown}");
    let read = |volume, file| {
        std::fs::read_to_string(fleet.volume_dir(0, volume).join(file)).expect("a file")
    };
    let signatures = read("shop_data", "signatures");
    let mut writers: Vec<_> = signatures.lines().collect();
    writers.dedup();
    assert_eq!(writers, ["db", "database"], "they never overlap");
    assert_eq!(read("shop_runs", "log"), "run\n");
    assert!(!fleet.snapshots(0, "shop_data").is_empty());
}
