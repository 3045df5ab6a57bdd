//! A project is saved, restored and cloned as a whole.

use serde_json::{Value, json};

use super::Fleet;
use crate::support::engine::IMAGE;
use crate::support::workstation::assert_has;

/// `web` and `db` have a volume each.
pub(super) fn file(project: &str) -> Value {
    let service = |name: &str, volume: &str| {
        json!({
            "image": IMAGE, "volumes": [format!("{volume}:/data")], "environment": {"BIND": "0.0.0.0"},
            "expose": [8080], "stop_grace_period": "1s",
            "x-maelstrom": {"pull": "never", "http": {"host": format!("{project}-{name}")}},
        })
    };
    json!({
        "name": project,
        "services": {"db": service("db", "rows"), "web": service("web", "files")},
        "volumes": {"rows": {}, "files": {}},
    })
}

pub(super) fn deploy(fleet: &Fleet, file: &Value, flags: &str) {
    let path = fleet.dir.path().join("compose.yaml");
    std::fs::write(&path, file.to_string()).expect("a file");
    fleet.ok(
        0,
        &format!("deploy --yes --allow network -f {} {flags}", path.display()),
    );
}

/// Waits until all nodes know of a recovery point with both volumes, other than `old`.
fn next_point(fleet: &Fleet, old: &Value) -> Value {
    let mut id = Value::Null;
    fleet.until("there is a new recovery point", || {
        let mut latest = (0..3).flat_map(|host| {
            ["shop_rows", "shop_files"].map(|volume| {
                fleet
                    .snapshots(host, volume)
                    .into_iter()
                    .next()
                    .unwrap_or_default()
            })
        });
        id = latest.next().expect("a volume")["id"].clone();
        id != *old && latest.all(|other| other["id"] == id)
    });
    id
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_failing_volume_costs_no_other_its_snapshot_and_never_starts_empty_unasked() {
    let mut fleet = Fleet::start("partial", 3);
    let mut shop = file("shop");
    shop["volumes"]["rows"] = json!({"x-maelstrom": {"every": "off"}});
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-db");
    let other = (home + 1) % 3;
    fleet.write(home, "shop_files", "photo");
    let sparse = std::fs::File::create(fleet.volume_dir(home, "shop_rows").join("sparse"));
    sparse
        .and_then(|file| file.set_len(8 << 40))
        .expect("a file");
    fleet.ok(home, "volume set shop_rows --every 1h");
    assert_has(
        &fleet.ok(home, "volume snapshot shop_files"),
        &["lacks volume shop_rows"],
    );
    fleet.fails(home, "volume snapshot shop_rows", "too large");

    fleet.power_off(home);
    fleet.await_membership();
    let accept = "volume restore shop_rows --allow-empty";
    fleet.fails(
        other,
        &format!("volume restore --from n{home} --yes"),
        accept,
    );
    fleet.ok(other, &format!("{accept} --yes"));
    assert_eq!(fleet.read(other, "shop-web"), "photo");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_sleeping_project_is_saved_and_restored_on_a_node_that_has_its_subnet_free() {
    let mut fleet = Fleet::start("asleep", 3);
    let mut shop = file("shop");
    shop["networks"] = json!({"default": {"ipam": {"config": [{"subnet": "10.99.7.0/24"}]}}});
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-db");
    let first = next_point(&fleet, &Value::Null);
    fleet.write(home, "shop_rows", "order");
    deploy(&fleet, &shop, "--idle 2s");
    next_point(&fleet, &first);

    fleet.power_off(home);
    fleet.await_membership();
    let via = (home + 1) % 3;
    let plan = fleet.ok(via, "volume restore --project shop --dry-run");
    let taken = (0..3)
        .find(|host| plan.contains(&format!("to node n{host}")))
        .expect(&plan);
    take_subnet(&fleet, taken);
    let text = fleet.ok(via, "volume restore --project shop --yes");
    assert_has(
        &text,
        &[
            "release 2",
            &format!("restored on node n{}", 3 - home - taken),
        ],
    );
    assert_eq!(fleet.read(via, "shop-db"), "order");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_slow_snapshot_of_another_project_neither_delays_nor_drops_that_of_a_sleep() {
    let fleet = Fleet::start("queues", 3);
    let shop = file("shop");
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-db");
    next_point(&fleet, &Value::Null);
    // This returns only once all of the shop's uploads have ended.
    fleet.snapshot(home, "shop_rows");
    let first = next_point(&fleet, &Value::Null);

    let mut blog = file("blog");
    blog["services"] = json!({"db": blog["services"]["db"]});
    blog["services"]["db"]["x-maelstrom"]["constraints"] = json!([format!("node=n{home}")]);
    std::fs::write(fleet.restic_file(home, "hold-backup"), "").expect("a file");
    deploy(&fleet, &blog, "");
    fleet.until("the blog's first upload hangs", || {
        fleet.restic_file(home, "held").exists()
    });

    fleet.write(home, "shop_rows", "order");
    let uploads = || {
        let log = std::fs::read_to_string(fleet.restic_file(home, "log")).expect("a log");
        log.lines().filter(|line| *line == "backup").count()
    };
    let before = uploads();
    deploy(&fleet, &shop, "--idle 2s --no-snapshot");
    fleet.until("the shop's upload begins", || uploads() > before);
    deploy(&fleet, &shop, "--idle never --no-snapshot");
    fleet.release(home, "backup");
    next_point(&fleet, &first);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_volume_that_needs_too_long_a_freeze_is_saved_once_it_sleeps() {
    let fleet = Fleet::start("suspended", 3);
    let mut shop = file("shop");
    shop["services"]["db"]["environment"]["WITNESS"] = json!("/data/lines");
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-db");
    let first = next_point(&fleet, &Value::Null);
    // A large file that keeps changing cannot be copied within that time.
    let lines = fleet.volume_dir(home, "shop_rows").join("lines");
    std::fs::write(lines, vec![1; 64 << 20]).expect("a file");
    fleet.ok(home, "volume set shop_rows --max-freeze 1ms");
    fleet.fails(home, "volume snapshot shop_rows", "--max-freeze");
    deploy(&fleet, &shop, "--idle 2s --no-snapshot");
    next_point(&fleet, &first);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn rewound_data_keeps_its_release_until_the_next_one() {
    let fleet = Fleet::start("rewound", 1);
    let mut shop = file("shop");
    deploy(&fleet, &shop, "");
    fleet.ok(0, "volume snapshot shop_rows");
    let saved_release = || {
        fleet.ok(0, "volume snapshot shop_rows");
        fleet.snapshots(0, "shop_rows")[0]["release"].clone()
    };
    let first = fleet.snapshots(0, "shop_rows")[0]["id"].clone();
    shop["services"]["web"]["environment"]["VERSION"] = json!("2");
    deploy(&fleet, &shop, "");
    assert_eq!(saved_release(), 2);
    let id = first.as_str().expect("an ID");
    fleet.ok(0, &format!("volume restore --project shop --at {id} --yes"));
    assert_eq!(saved_release(), 1);
    shop["services"]["web"]["environment"]["VERSION"] = json!("3");
    deploy(&fleet, &shop, "");
    assert_eq!(saved_release(), 3);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_release_does_not_return_a_restored_project_to_the_node_of_its_plan() {
    let mut fleet = Fleet::start("replanned", 3);
    let mut shop = file("shop");
    shop["services"]["web"]["volumes"] = json!([]);
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-db");
    let via = (home + 1) % 3;
    fleet.snapshot(home, "shop_rows");

    // The job makes the release begin with a snapshot, during which the host is lost.
    let services = &mut shop["services"];
    services["migrate"] = json!({
        "image": IMAGE, "environment": {"EXIT_AT_ONCE": "0"}, "depends_on": ["db"], "volumes": ["files:/data"],
        "x-maelstrom": {"pull": "never"},
    });
    services["web"]["depends_on"] =
        json!({"migrate": {"condition": "service_completed_successfully"}});
    services["web"]["volumes"] = json!(["files:/data"]);
    let path = fleet.dir.path().join("compose.yaml");
    std::fs::write(&path, shop.to_string()).expect("a file");
    fleet.write(home, "shop_rows", "changed");
    let line = format!("deploy --yes --allow network -f {}", path.display());
    let client = fleet.hold(via, &line, home, "backup");
    fleet.power_off(home);
    fleet.release(home, "backup");
    fleet.await_membership();
    fleet.ok(via, "volume restore --project shop --yes");
    // The release finds the snapshot's operation gone, and starts one on the volume's new node.
    fleet.boot(home);

    let output = client.wait_with_output().expect("a status");
    // On a slow machine, the release gives up on the snapshot before the host is back.
    let has_given_up = String::from_utf8_lossy(&output.stderr).contains("pre-release snapshot of");
    assert!(
        output.status.success() || has_given_up,
        "{output:?}\n{}",
        fleet.logs()
    );
    assert_eq!(fleet.await_ready("shop-web"), fleet.await_ready("shop-db"));
}

fn take_subnet(fleet: &Fleet, host: usize) {
    let network = json!({"Name": "foreign", "IPAM": {"Config": [{"Subnet": "10.99.7.0/24"}]}});
    fleet.machines.engines[host].call("POST", "/networks/create", Some(&network));
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_project_without_data_leaves_a_node_that_cannot_create_its_network() {
    let fleet = Fleet::start("subnet", 3);
    let mut shop = file("shop");
    shop["networks"] = json!({"default": {"ipam": {"config": [{"subnet": "10.99.7.0/24"}]}}});
    for service in ["db", "web"] {
        shop["services"][service]["volumes"] = json!([]);
    }
    take_subnet(&fleet, 0);
    deploy(&fleet, &shop, "");
    let home = fleet.await_ready("shop-web");
    fleet.ok(0, "stop shop");
    for kind in ["containers", "networks"] {
        fleet.machines.engines[home].call("POST", &format!("/{kind}/prune"), None);
    }
    take_subnet(&fleet, home);
    fleet.run(0, "start shop");
    assert_eq!(fleet.await_ready("shop-web"), 3 - home);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn staging_is_cloned_and_refreshed_but_never_replaces_production() {
    let fleet = Fleet::start("staging", 3);
    deploy(&fleet, &file("shop"), "");
    let home = fleet.await_ready("shop-db");
    let clone = |text: &str| {
        fleet.write(home, "shop_rows", text);
        fleet.write(home, "shop_files", text);
        fleet.snapshot(home, "shop_rows");
        fleet.ok(0, "volume restore --project shop --as staging --yes")
    };
    let staged = || ["staging-db", "staging-web"].map(|service| fleet.read(0, service));
    assert_has(&clone("monday"), &["keeps the passwords"]);
    deploy(&fleet, &file("staging"), "");
    assert_eq!(staged(), ["monday"; 2]);
    assert_eq!(
        fleet.await_ready("staging-db"),
        fleet.await_ready("staging-web")
    );
    clone("tuesday");
    assert_eq!(staged(), ["tuesday"; 2]);

    let mut staging = file("staging");
    staging["volumes"]["own"] = json!({});
    staging["services"]["db"]["volumes"] = json!(["rows:/data", "own:/own"]);
    deploy(&fleet, &staging, "");
    let elsewhere = (fleet.await_ready("staging-db") + 1) % 3;
    fleet.fails(
        0,
        &format!("volume restore --project shop --as staging --on n{elsewhere} --yes"),
        "staging_own is no clone",
    );
    for source in ["staging", "shop"] {
        fleet.fails(
            0,
            &format!("volume restore --project {source} --as shop --yes"),
            "is not a clone",
        );
    }
    assert_has(
        &fleet.ok(0, "project show shop"),
        &["RECOVERY POINT", "shop_files,shop_rows"],
    );
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn going_back_names_newer_volumes_and_secrets_and_staging_takes_data_only_by_name() {
    let fleet = Fleet::start("back", 1);
    let with_password = |project: &str, password: &str| {
        let mut file = file(project);
        file["services"]["db"]["environment"]["DB_PASSWORD"] = password.into();
        file
    };
    deploy(&fleet, &with_password("shop", "first-password"), "");
    fleet.write(0, "shop_rows", "monday");
    fleet.snapshot(0, "shop_rows");
    let point = fleet.snapshots(0, "shop_rows")[0]["id"].clone();
    let at = format!("--at {} --yes", point.as_str().expect("an ID"));

    let mut later = with_password("shop", "second-password");
    later["volumes"]["cache"] = json!({});
    later["services"]["db"]["volumes"] = json!(["rows:/data", "cache:/cache"]);
    deploy(&fleet, &later, "");
    fleet.write(0, "shop_rows", "tuesday");
    fleet.write(0, "shop_cache", "tuesday");
    fleet.snapshot(0, "shop_rows");

    assert_has(
        &fleet.ok(0, &format!("volume restore --project shop {at}")),
        &[
            "volume shop_cache is newer than the recovery point, and is left alone",
            "have changed since the snapshot: DB_PASSWORD",
        ],
    );
    assert_eq!(fleet.read(0, "shop-db"), "monday");
    assert!(fleet.volume_dir(0, "shop_cache").join("row").exists());
    fleet.fails(
        0,
        "volume restore --project shop --at 1d --yes",
        "no snapshot",
    );

    deploy(&fleet, &with_password("staging", "staging-password"), "");
    fleet.write(0, "staging_rows", "its own");
    let copy = format!("volume restore --project shop --as staging {at}");
    for flag in ["", "--replace shop"] {
        fleet.fails(0, &format!("{copy} {flag}"), "add `--replace staging`");
    }
    let output = fleet.ok(0, &format!("{copy} --replace staging"));
    assert_has(&output, &["differ from those of shop: DB_PASSWORD"]);
    assert_eq!(fleet.read(0, "staging-db"), "monday");

    let undo = output
        .split('`')
        .find_map(|it| it.strip_prefix("maelctl volume restore"));
    fleet.ok(0, &format!("volume restore {} --yes", undo.expect(&output)));
    assert_eq!(fleet.read(0, "staging-db"), "its own");
}
