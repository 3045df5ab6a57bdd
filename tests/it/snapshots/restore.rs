//! Restores, clones, exports and imports: their results, their failures and their authorization.
//!
//! Each test runs several scenarios, because starting the hosts takes longer than any of them.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use super::Fleet;
use crate::support::maelctl;

#[test]
#[ignore = "requires root, dockerd and restic"]
fn volumes_are_restored_cloned_exported_and_imported_through_any_node() {
    let fleet = Fleet::start("restore", 2);
    let owner = fleet.deploy("db", "data");
    let via = 1 - owner;
    fleet.fails(via, "volume restore nothing --yes", "does not exist");
    fleet.write(owner, "data", "first");
    snapshot(&fleet, owner, "data");

    in_place_restore_can_be_undone(&fleet, owner, via);
    clone_leaves_the_original_unchanged(&fleet, owner, via);
    archive_preserves_metadata(&fleet, owner, via);
    bad_archive_changes_nothing(&fleet, via);
    token_reaches_only_its_own_volumes(&fleet, owner);
    missing_or_deleted_volume_is_restored(&fleet, owner);
}

fn in_place_restore_can_be_undone(fleet: &Fleet, owner: usize, via: usize) {
    fleet.write(owner, "data", "second");
    fleet.fails(via, "volume restore data", "--yes");
    fleet.fails(via, "volume restore data --at 1d --yes", "no snapshot");
    let plan = fleet.ok(via, "volume restore data --dry-run");
    assert!(
        plan.contains(&format!("in place on node n{owner}")),
        "{plan}"
    );
    assert_eq!(fleet.read(via, "db"), "second");

    let (_, plan) = fleet
        .node(via)
        .api("POST", "/v1/restores/plan", r#"{"volumes": ["data"]}"#);
    let output = fleet.ok(via, "volume restore data --yes");
    assert_eq!(fleet.read(via, "db"), "first");
    let undo = output
        .split('`')
        .find_map(|part| part.strip_prefix("maelctl volume restore"));
    fleet.ok(
        via,
        &format!("volume restore {} --yes", undo.expect(&output)),
    );
    assert_eq!(fleet.read(via, "db"), "second");

    let plan: Value = serde_json::from_str(&plan).expect(&plan);
    fleet
        .node(via)
        .api("POST", "/v1/restores", &plan["steps"][0].to_string());
    fleet.until("the outdated plan is rejected", || {
        fleet
            .ok(owner, "events")
            .contains("since this restore was planned")
    });
    assert_eq!(fleet.read(via, "db"), "second");
}

fn clone_leaves_the_original_unchanged(fleet: &Fleet, owner: usize, via: usize) {
    fleet.ok(owner, &format!("volume restore data --as copy --on n{via}"));
    fleet.fails(via, "volume restore data --as copy", "already exists");
    fleet.fails(
        via,
        "volume restore data --as ../x",
        "is not a valid Docker name",
    );
    assert_eq!(fleet.deploy("staging", "copy"), via);
    assert_eq!(fleet.read(via, "staging"), "first");
    assert_eq!(fleet.read(via, "db"), "second");
}

fn archive_preserves_metadata(fleet: &Fleet, owner: usize, via: usize) {
    let (source, target) = (
        fleet.volume_dir(owner, "data"),
        fleet.volume_dir(via, "copy"),
    );
    let (file, content) = (source.join("file"), vec![7; 3 << 20]);
    fs::write(&file, &content).expect("a file");
    chown(&file, Some(70), Some(71)).expect("root");
    fs::set_permissions(&file, Permissions::from_mode(0o2640)).expect("a mode");
    rustix::fs::setxattr(&file, "user.tag", b"x", rustix::fs::XattrFlags::empty()).expect("xattrs");
    fs::hard_link(&file, source.join("hard")).expect("a link");
    symlink("/etc/passwd", source.join("soft")).expect("a link");

    let path = fleet.dir.path().join("data.tar");
    fleet.ok(via, &format!("volume export data {}", path.display()));
    let listed = Command::new("tar").arg("-tf").arg(&path).output();
    assert!(listed.expect("tar").status.success());
    let import = format!("volume import copy {}", path.display());
    fleet.fails(owner, &import, "--yes");
    fleet.ok(owner, &format!("{import} --yes"));
    assert_eq!(fleet.read(via, "staging"), "second");
    let metadata = |path: &Path| {
        let (stat, mut tag) = (path.metadata().expect("a file"), [0_u8; 1]);
        rustix::fs::getxattr(path, "user.tag", &mut tag[..]).expect("an xattr");
        (
            stat.uid(),
            stat.gid(),
            stat.mode(),
            stat.nlink(),
            stat.mtime(),
            tag,
        )
    };
    assert_eq!(metadata(&target.join("file")), metadata(&file));
    assert!(fs::read(target.join("hard")).expect("a file") == content);
    assert!(target.join("soft").is_symlink());

    let mut export = spawn(fleet, owner, "volume export data");
    drop(export.stdout.take());
    expect_failure(export, "cannot write the archive");
}

fn bad_archive_changes_nothing(fleet: &Fleet, via: usize) {
    let outside = fleet.dir.path().join("escaped");
    let mut link = tar::Builder::new(Vec::new());
    let mut entry = header("", 0);
    entry.set_entry_type(tar::EntryType::Symlink);
    link.append_link(&mut entry, "out", fleet.dir.path())
        .expect("an entry");
    let through_link = [link.get_ref().clone(), archive("out/escaped", "x")].concat();
    let truncated = archive("row", "x")[..1024].to_vec();
    let instances = fleet.ok(via, "ps -o name");
    for bytes in [
        through_link,
        archive("../../../_data/row", "x"),
        truncated,
        vec![1; 8 << 20],
    ] {
        let mut import = spawn(fleet, via, "volume import data --yes");
        import
            .stdin
            .take()
            .expect("a pipe")
            .write_all(&bytes)
            .expect("a reader");
        expect_failure(import, "cannot unpack the archive");
        assert_eq!(fleet.read(via, "db"), "second");
    }
    assert!(!outside.exists());
    assert_eq!(fleet.ok(via, "ps -o name"), instances);
    fleet.fails(
        via,
        "volume import new /dev/null",
        "cannot unpack the archive",
    );
    assert!((0..2).all(|host| !fleet.volume_dir(host, "new").exists()));
}

fn token_reaches_only_its_own_volumes(fleet: &Fleet, host: usize) {
    let token = |arguments: &str| {
        let output = fleet.ok(host, &format!("token create {arguments}"));
        let token = output
            .split_whitespace()
            .find(|word| word.starts_with("maelapi1-"));
        token.expect(&output).to_owned()
    };
    let own = token("own --role deploy --only db*");
    // This token's scope includes the volume's name, but not the component that mounts it.
    let other = token("other --role deploy --only data*");
    let viewer = token("viewer --role view");
    let unmanaged = json!({"Name": "db_unmanaged"});
    fleet.machines.engines[host].call("POST", "/volumes/create", Some(&unmanaged));
    let export_unmanaged = format!("export db_unmanaged --on n{host}");
    for (token, line) in [
        (&other, "restore data --yes"),
        (&other, "restore data --as data2"),
        (&other, "export data"),
        (&other, "import data /dev/null --yes"),
        (&viewer, "export data"),
        (&own, "restore data --force --yes"),
        (&own, "restore data --as elsewhere"),
        (&own, export_unmanaged.as_str()),
    ] {
        fleet.fails(host, &format!("--token {token} volume {line}"), "may not");
    }
    fleet.ok(
        host,
        &format!("--token {own} volume restore data --as db_copy"),
    );
    let put = format!(
        "comp put db-root --image {} --pull never --privileged --volume db_copy:/data",
        super::IMAGE
    );
    fleet.fails(host, &put, "written by token own");
    fleet.ok(host, "volume accept db_copy");
    let privileged = json!({"image": super::IMAGE, "volumes": ["db_copy:/data", "/etc:/host:ro"]});
    fleet
        .node(host)
        .put("components", "db-root", &privileged.to_string());
    fleet.fails(
        host,
        &format!("--token {own} volume export db_copy"),
        "may not",
    );
}

fn missing_or_deleted_volume_is_restored(fleet: &Fleet, owner: usize) {
    fleet.ok(owner, "stop db");
    fleet.until("the volume is unused", || {
        let volumes = fleet.node(owner).get_json("/v1/volumes");
        let mut volumes = volumes["items"].as_array().into_iter().flatten();
        volumes.any(|volume| volume["name"] == "data" && volume["in_use"] == false)
    });
    fleet.machines.engines[owner].call("DELETE", "/volumes/data", None);
    fleet
        .node(owner)
        .api("DELETE", "/v1/components/db/stop", "");
    fleet.until("the start fails", || {
        fleet
            .node(owner)
            .ask("db.localhost", "/")
            .1
            .contains("is missing")
    });
    fleet.ok(owner, "volume restore --all --yes");
    assert_eq!(fleet.read(owner, "db"), "first");
    assert_eq!(fleet.read(owner, "staging"), "second");

    fleet.node(owner).api("DELETE", "/v1/components/db", "");
    fleet.ok(owner, "volume rm data");
    fleet.ok(owner, "volume restore data --yes");
    assert_eq!(fleet.read(fleet.deploy("db", "data"), "db"), "first");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn concurrent_or_interrupted_restores_keep_the_last_good_copy() {
    let mut fleet = Fleet::start("races", 3);
    // The instance ignores SIGTERM, so whatever stops it waits until the test kills it.
    let definition = json!({
        "volumes": ["data:/data", "scratch:/scratch"], "constraints": ["node=n0"],
        "env": {"BIND": "0.0.0.0", "IGNORE_TERM": "1"}, "stop": {"grace": "2m"},
    });
    fleet.deploy_with("db", &definition);
    fleet.ok(0, "volume set scratch --every off");
    fleet.write(0, "data", "first");
    snapshot(&fleet, 0, "data");
    fleet.write(0, "data", "second");

    // The client disconnects after a complete archive, but before the end of its request.
    let mut import = pending_import(&fleet, 0);
    fleet.fails(2, "volume restore data --yes", "busy with another restore");
    import.kill().expect("a process");
    import.wait().expect("a status");
    fleet.until("the import fails", || {
        fleet.ok(0, "events").contains("the upload is incomplete")
    });
    assert_eq!(fleet.read(0, "db"), "second");

    // The target loses power after the download.
    let restore = spawn(&fleet, 1, "volume restore data --yes");
    await_stopping(&fleet, 0);
    fleet.power_off(0);
    fleet.boot_all();
    expect_failure(restore, "rerun the command");
    assert_eq!(fleet.read(fleet.await_ready("db"), "db"), "second");
    let restore = spawn(&fleet, 1, "volume restore data --no-snapshot --yes");
    await_stopping(&fleet, 0);
    fleet.machines.engines[0].clear();
    let output = restore.wait_with_output().expect("a status");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fleet.read(1, "db"), "first");

    // A move blocks a restore only while its source is alive.
    fleet.deploy_with(
        "cache",
        &json!({"volumes": ["cache:/data"], "constraints": ["node=n0"]}),
    );
    fleet.ok(0, "volume set cache --every off");
    let moving = spawn(&fleet, 1, "volume move data n1");
    await_stopping(&fleet, 0);
    fleet.fails(0, "volume restore data --yes", "is being moved");
    fleet.power_off(0);
    fleet.await_membership();
    expect_failure(moving, "is down");

    // Of two restores on different nodes, the later one wins. Volumes without a snapshot block neither.
    let import = pending_import(&fleet, 1);
    let (code, output) = fleet.run(2, "volume restore --from n0 --on n2 --yes");
    assert_eq!(code, 9, "{output}");
    for part in [
        "scratch: no snapshot available, will be recreated empty",
        "cache has no snapshot",
        "any new writes there will be lost",
    ] {
        assert!(output.contains(part), "{output}");
    }
    expect_failure(import, "superseded");
    assert!(!fleet.volume_dir(1, "data").exists());
    assert_eq!(fleet.read(2, "db"), "first");
    fleet.ok(1, "volume restore cache --allow-empty --yes");
    fleet.await_ready("cache");
    fleet.power_off(2);
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_slow_dump_or_upload_does_not_block_other_volumes() {
    let fleet = Fleet::start("snap-fair", 1);
    let node = fleet.node(0);
    for name in ["hog", "data"] {
        fleet.deploy(name, name);
        fleet.write(0, name, "first");
        snapshot(&fleet, 0, name);
    }
    let hang = [
        "volume",
        "set",
        "hog",
        "--every",
        "1m",
        "--command",
        "/testapp sleep",
    ];
    assert_eq!(maelctl::code_and_text(node, &hang).0, 0);

    // The dump becomes due while this upload trickles.
    let mut import = pending_import(&fleet, 0);
    fleet.until("the upload is aborted", || {
        let _ = import.stdin.as_mut().expect("a pipe").write_all(&[0; 512]);
        fleet.ok(0, "events").contains("MiB per minute")
    });
    expect_failure(import, "");

    fleet.write(0, "data", "second");
    let newest = || fleet.snapshots(0, "data")[0]["id"].clone();
    let before = newest();
    fleet.ok(0, "volume set data --every 1m");
    fleet.until("the schedule continues", || newest() != before);

    let mut waiting = spawn(&fleet, 0, "volume restore hog --yes");
    snapshot(&fleet, 0, "data");
    for _ in 0..40 {
        node.api("POST", "/v1/volumes/hog/snapshots", "");
    }
    fleet.fails(0, "volume snapshot hog", "pending operations");
    fleet.write(0, "data", "third");
    fleet.ok(0, "volume restore data --yes");
    assert_eq!(fleet.read(0, "data"), "second");
    waiting.kill().expect("a process");
    waiting.wait().expect("a status");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn sparse_files_and_hard_links_cannot_hold_the_restore_lock() {
    let fleet = Fleet::start("snap-holes", 1);
    fleet.deploy("data", "data");
    fleet.write(0, "data", "first");
    snapshot(&fleet, 0, "data");

    // The file alone is within the limit.
    let dir = fleet.volume_dir(0, "data");
    let file = fs::File::create(dir.join("sparse")).expect("a file");
    file.set_len(1 << 40).expect("a hole");
    for link in 0..500 {
        fs::hard_link(dir.join("sparse"), dir.join(link.to_string())).expect("a link");
    }
    fleet.fails(0, "volume snapshot data", "sparse files and hard links");
    fleet.fails(0, "volume restore data --yes", "--no-snapshot");
    fleet.ok(0, "volume restore data --yes --no-snapshot");
    assert_eq!(fleet.read(0, "data"), "first");
    snapshot(&fleet, 0, "data");
}

/// Takes a snapshot, and waits until every node knows of all its replicas.
fn snapshot(fleet: &Fleet, owner: usize, volume: &str) {
    fleet.ok(owner, &format!("volume snapshot {volume}"));
    fleet.until("the snapshot is replicated", || {
        let expected = fleet.node(owner).get_json("/v1/snapshots");
        fleet
            .running()
            .all(|node| node.get_json("/v1/snapshots")["items"] == expected["items"])
    });
}

fn await_stopping(fleet: &Fleet, host: usize) {
    fleet.until("an instance is stopping", || {
        fleet
            .node(host)
            .states()
            .iter()
            .any(|state| state == "stopping")
    });
}

/// Starts an import into volume `data` on `host`, which continues when its stdin is closed.
fn pending_import(fleet: &Fleet, host: usize) -> Child {
    let mut import = spawn(
        fleet,
        host,
        &format!("volume import data --on n{host} --yes"),
    );
    // The archive exceeds all buffers, so the write returns only once the node is unpacking it.
    let bytes = archive("row", &"x".repeat(16 << 20));
    if import
        .stdin
        .as_mut()
        .expect("a pipe")
        .write_all(&bytes)
        .is_err()
    {
        panic!("{:?}", import.wait_with_output());
    }
    import
}

fn spawn(fleet: &Fleet, host: usize, line: &str) -> Child {
    let arguments = Vec::from_iter(line.split_whitespace());
    maelctl::command(&maelctl::address(fleet.node(host)), &arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("maelctl")
}

/// Closes the command's stdin, and asserts that it fails with a message that contains `part`.
#[track_caller]
fn expect_failure(command: Child, part: &str) {
    let output = command.wait_with_output().expect("a status");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && errors.contains(part),
        "{errors}"
    );
}

/// An archive with one file.
fn archive(path: &str, content: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    builder
        .append(&header(path, content.len()), content.as_bytes())
        .expect("an entry");
    builder.into_inner().expect("an archive")
}

/// Writes the path directly, because the `tar` crate rejects `..`.
fn header(path: &str, size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_size(size as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    header
}
