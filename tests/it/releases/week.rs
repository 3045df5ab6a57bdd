//! Simulates a week of operating a web shop on three nodes: Postgres, the shop, a worker, a nightly
//! backup and pre-deploy migrations. Across all maintenance, each accepted order is stored exactly
//! once and no job runs twice.
//!
//! Runs Debian's Postgres under the process runtime.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, components, dir};
use crate::support::daemon::{Daemon, Ports, binary, consistently, free_port, http_post};
use crate::support::load::{Client, Load, RequestResult};
use crate::support::maelctl::{code_and_text, expect};
use crate::support::successor::SuccessorProcess;

/// Source of the shop's web server, which stores each order in the database before responding.
const SHOP: &str = r#"
import http.server, os, subprocess
class Shop(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        order = "insert into orders values ('%s')" % self.path[1:]
        done = subprocess.run([*os.environ["SQL"].split(), "-c", order], stdout=subprocess.DEVNULL)
        self.send_response(500 if done.returncode else 200)
        self.send_header("content-length", "0")
        self.end_headers()
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Shop).serve_forever()
"#;

/// Processes unhandled orders in one database session. An advisory lock detects a concurrent second
/// worker.
const WORKER: &str = r#"{
    echo "insert into runs select 'a second worker' where not pg_try_advisory_lock(1);"
    while sleep 0.3; do echo "insert into handled select id from orders except select id from handled;"; done
} | exec $SQL"#;

/// Backup job that runs until the nodes are upgraded, outlasting the drain timeout.
const BACKUP: &str = r#"
$SQL -c "insert into runs values ('the backup begins')" &&
    until [ "$($SQL -c "select count(*) from runs where what = 'an upgrade'")" = 1 ]; do sleep 0.5; done &&
    $DUMP >backup.sql && $SQL -c "insert into runs values ('the backup ends')""#;

const MIGRATION: &str = r#"$SQL -c "insert into runs values ('a migration')""#;

/// Drain timeout during an upgrade.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

const TABLES: &str =
    "create table orders (id text); create table handled (id text); create table runs (what text)";

/// The shop's database, stored in a directory on one machine.
struct Database {
    home: PathBuf,
    bin: PathBuf,
    port: u16,
}

impl Database {
    /// Runs `initdb`.
    fn create() -> Self {
        let versions = std::fs::read_dir("/usr/lib/postgresql").expect("Debian's Postgres");
        let bin = versions
            .flatten()
            .map(|entry| entry.path().join("bin"))
            .max();
        let this = Self {
            home: dir("week-database"),
            bin: bin.expect("a version of Postgres"),
            port: free_port(),
        };
        std::fs::create_dir_all(&this.home).expect("a directory");
        let script = format!(
            "chown postgres {home} && cd {home} && {as_postgres} {bin}/initdb --auth=trust -D {home}/data >/dev/null",
            home = this.home.display(),
            bin = this.bin.display(),
            as_postgres = AS_POSTGRES,
        );
        let done = Command::new("sh").args(["-c", &script]).status();
        assert!(done.expect("sh runs").success(), "initdb failed");
        this
    }

    fn server(&self) -> String {
        let bin = self.bin.display();
        let home = self.home.display();
        let port = self.port;
        format!("{AS_POSTGRES} {bin}/postgres -D {home}/data -p {port} -k {home}")
    }

    /// Builds the command line of a Postgres client such as `psql`.
    fn client(&self, program: &str) -> String {
        let bin = self.bin.display();
        let port = self.port;
        format!("{bin}/{program} -h 127.0.0.1 -p {port} -U postgres")
    }

    /// Runs a query and returns its rows. Fails while the database is down.
    fn try_query(&self, query: &str) -> Result<Vec<String>, String> {
        let command = format!("{} -Atqc \"{query}\"", self.client("psql"));
        let output = Command::new("sh").args(["-c", &command]).output();
        let output = output.map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout).lines().map(str::to_owned).collect())
        } else {
            Err(text(&output.stderr))
        }
    }

    fn ask(&self, query: &str) -> Vec<String> {
        self.try_query(query).expect("the database answers")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.home);
    }
}

/// Command prefix that switches to the `postgres` user, because Postgres refuses to run as root.
const AS_POSTGRES: &str = "setpriv --reuid=postgres --regid=postgres --clear-groups";

/// Places orders round-robin across the nodes.
fn place_orders(cluster: &Cluster) -> Load {
    let order = |id: u64| http_post(&format!("/order-{id}"), "shop.localhost", "", "");
    let client = Client::new(&cluster.ingresses(), order);
    Load::closed_loop([client], Duration::from_millis(50))
}

fn accepted_orders(results: &[RequestResult]) -> BTreeSet<String> {
    let served = results.iter().filter(|result| result.status() == 200);
    served.map(|order| format!("order-{}", order.id)).collect()
}

/// Waits until the shop has recovered from a possible disruption.
fn await_served(customers: &Load, cluster: &Cluster) {
    let count = || accepted_orders(&customers.results()).len();
    let before = count();
    cluster.until("customers are served", || count() >= before + 5);
}

/// Runs `maelctl` and asserts that it succeeds.
fn ctl(node: &Daemon, args: &[&str]) {
    let (code, text) = code_and_text(node, args);
    assert_eq!(code, 0, "{args:?}: {text}\n{}", node.log());
}

/// Deploys the database, the shop and related resources. The database is bound to the third node.
fn deploy(cluster: &Cluster, database: &Database) {
    let node = &cluster.nodes[0];
    let sql = format!("{} -qAt", database.client("psql"));
    let put = |name: &str, mut document: Value| {
        document["env"] = json!({"SQL": sql, "DUMP": database.client("pg_dump")});
        node.put("components", name, &document);
    };
    put(
        "db",
        json!({
            "command": database.server(), "port": database.port, "min": 1, "max": 1, "constraints": ["node=n2"],
            "stop": {"signal": "SIGINT"},
        }),
    );
    cluster.until("the database answers", || {
        database.try_query("select 1").is_ok()
    });
    database.ask(TABLES);
    put(
        "worker",
        json!({"kind": "worker", "command": ["sh", "-c", WORKER], "singleton": "strict"}),
    );
    put(
        "backup",
        json!({"kind": "job", "command": ["sh", "-c", BACKUP]}),
    );
    put(
        "migrate",
        json!({"kind": "job", "command": ["sh", "-c", MIGRATION]}),
    );
    put(
        "shop",
        json!({"command": ["python3", "-c", SHOP], "min": 2}),
    );
    expect(
        0,
        node,
        "es put shop --component shop --http-host shop.localhost",
    );
    expect(0, node, "es put nightly --component backup --cron @yearly");
    cluster.routed_everywhere("shop");
}

/// Test-restores a backup on a standalone node next to the live cluster.
fn restore_test(cluster: &Cluster) {
    let file = dir("week-backup");
    let data = dir("week-restored");
    ctl(
        &cluster.nodes[0],
        &["backup", "run", "--file", &file.to_string_lossy()],
    );
    let restored = Command::new(binary())
        .args([
            "restore".as_ref(),
            file.as_os_str(),
            "--data-dir".as_ref(),
            data.as_os_str(),
        ])
        .output()
        .expect("it runs");
    assert!(restored.status.success(), "{restored:?}");
    let standalone = Daemon::start_in(data, "process", &["--isolated"]);
    assert!(
        components(&standalone).contains("shop"),
        "{}",
        standalone.log()
    );
    consistently(Duration::from_secs(2), "no worker starts", || {
        standalone
            .instances()
            .iter()
            .all(|instance| instance["component"] != "worker")
    });
    drop(standalone);
    let _ = std::fs::remove_file(file);
}

/// Starts a clone of the database node and expects it to be rejected.
fn clone_machine(original: &Daemon) {
    let copy = dir("week-copy");
    let copied = Command::new("cp")
        .arg("-r")
        .args([&original.dir, &copy])
        .status();
    assert!(copied.expect("cp runs").success());
    let mut copy = Daemon::spawn(copy, "process", Ports::free(), &["--name", "n2"]);
    let mut code = None;
    original.until("the copy gives way", || {
        code = copy.ended();
        code.is_some()
    });
    assert_eq!(code, Some(78), "{}", copy.log());
}

/// Renames the database node.
fn rename_machine(cluster: &mut Cluster) {
    let node = cluster.nodes.remove(2);
    let site = node.site.clone();
    let renamed = Daemon::start_at(
        node.stop(),
        "process",
        site,
        &["--name", "database", "--drain-timeout", "4s"],
    );
    cluster.nodes.push(renamed);
    cluster.all_alive();
}

/// Drains the database node, which evicts everything except the database.
fn drain_machine(cluster: &Cluster) {
    let (code, text) = code_and_text(&cluster.nodes[0], &["node", "drain", "database", "--wait"]);
    assert!(code == 9 && text.contains("db"), "{code}: {text}");
}

#[test]
#[ignore = "requires root and the Debian applications"]
fn maintenance_loses_no_order_and_duplicates_no_work() {
    let database = Database::create();
    let mut cluster = Cluster::start_with("week", 3, &["--drain-timeout", "4s"]);
    deploy(&cluster, &database);
    let mut successors = Vec::new();
    let customers = place_orders(&cluster);
    await_served(&customers, &cluster);
    let release = [
        "comp",
        "set",
        "shop",
        "--env",
        "RELEASE=2",
        "--before",
        "migrate",
        "--wait",
    ];
    ctl(&cluster.nodes[1], &release);
    restore_test(&cluster);
    clone_machine(&cluster.nodes[2]);
    await_served(&customers, &cluster);
    rename_machine(&mut cluster);
    await_served(&customers, &cluster);
    drain_machine(&cluster);
    await_served(&customers, &cluster);
    ctl(&cluster.nodes[0], &["node", "uncordon", "database"]);

    ctl(&cluster.nodes[0], &["es", "run", "nightly"]);
    let runs = |what: &str| {
        let query = format!("select count(*) from runs where what = '{what}'");
        database.ask(&query)[0].parse::<u32>().expect("a number")
    };
    cluster.until("the backup begins", || runs("the backup begins") > 0);
    for node in &cluster.nodes {
        successors.push(SuccessorProcess::upgrade(node));
        cluster.all_alive();
    }
    // Wait out the drain timeout.
    thread::sleep(DRAIN_TIMEOUT);
    database.ask("insert into runs values ('an upgrade')");
    cluster.until("the backup ends", || runs("the backup ends") > 0);
    await_served(&customers, &cluster);
    let accepted = accepted_orders(&customers.end());

    let orders = database.ask("select id from orders order by id");
    cluster.until("all orders are handled", || {
        database.ask("select count(distinct id) from handled") == [orders.len().to_string()]
    });
    assert_eq!(
        database.ask("select id from handled order by id"),
        orders,
        "each of them once"
    );
    let different: BTreeSet<String> = orders.iter().cloned().collect();
    assert_eq!(different.len(), orders.len(), "no order is there twice");
    let lost: Vec<_> = accepted.difference(&different).collect();
    assert!(lost.is_empty(), "{lost:?} of {} are lost", accepted.len());
    let runs = database.ask("select what from runs order by what");
    let once = [
        "a migration",
        "an upgrade",
        "the backup begins",
        "the backup ends",
    ];
    assert_eq!(runs, once);
}
