//! Moves under writes, and the copies that they leave.

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::Fleet;
use crate::support::daemon::consistently;

/// Writes to random pages in three ways until it is killed. One memory map changes no timestamp, because its
/// page stays dirty.
const WRITER: &str = "import itertools, mmap, os, random, socket, time
def create(name, flags=0):
    file = os.open('/data/' + name, os.O_RDWR | os.O_CREAT | flags)
    os.posix_fallocate(file, 0, 1 << 24)
    return file
plain, direct = create('plain'), create('direct', os.O_DIRECT)
mapped, dirty, page = mmap.mmap(create('mapped'), 0), mmap.mmap(create('dirty'), 0), mmap.mmap(-1, 4096)
listener = socket.create_server(('0.0.0.0', 8080), backlog=999)
for count in itertools.count():
    page[:], at = os.urandom(4096), random.randrange(4096) * 4096
    os.pwrite(plain, page, at)
    os.pwrite(direct, page, at)
    mapped[at:at + 4096] = dirty[:4096] = page[:]
    open(f'/data/{count}.log', 'w').write(str(count))
    count < 9 or os.remove(f'/data/{count - 9}.log')
    time.sleep(0.005)";

#[test]
#[ignore = "requires root, dockerd, restic and Python"]
fn a_volume_is_copied_under_writes_and_only_an_untouched_stale_copy_goes() {
    let fleet = Fleet::start("ahead", 2);
    let mut volumes = super::host_programs();
    volumes.extend(["data:/data", "other:/other"].map(str::to_owned));
    // On the new node it writes nothing, so that the copies can be compared.
    let script = format!(
        "import os, signal, socket
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if os.path.exists('/data/moving'):
    listener = socket.create_server(('0.0.0.0', 8080), backlog=999)
    signal.pause()
{WRITER}"
    );
    let definition =
        json!({"entrypoint": ["python3", "-c", script], "volumes": volumes, "port": 8080});
    let from = fleet.deploy_with("db", &definition);
    let to = 1 - from;
    let old = |volume| fleet.volume_dir(from, volume);
    fs::write(old("data").join("moving"), vec![1; 32 << 20]).expect("a file");
    // Long enough for a file whose timestamps stand still to pass for unchanged.
    std::thread::sleep(Duration::from_secs(3));

    fleet.ok(to, &format!("volume move data n{to} --yes"));
    let mut diff = Command::new("diff");
    let output = diff
        .arg("-r")
        .arg(old("data"))
        .arg(fleet.volume_dir(to, "data"))
        .output();
    let output = output.expect("diff");
    assert!(output.status.success(), "{output:?}");

    fleet.await_ready("db");
    fleet.snapshot(to, "data");
    fs::write(old("other").join("note"), "kept by an operator").expect("a file");
    let age = |hours| {
        for volume in ["data", "other"] {
            let marker = File::open(old(volume).with_file_name("maelstrom/left-by-move"));
            let time = SystemTime::now() - Duration::from_hours(hours);
            marker
                .and_then(|it| it.set_modified(time))
                .expect("a marker");
        }
    };
    age(23);
    consistently(Duration::from_secs(25), "the copy stays", || {
        old("data").exists()
    });

    age(25);
    fleet.until("both copies are judged", || {
        !old("data").exists()
            && !old("other")
                .with_file_name("maelstrom/left-by-move")
                .exists()
    });
    assert!(old("other").join("note").exists());
}
