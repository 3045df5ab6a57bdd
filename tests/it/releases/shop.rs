//! Two shops with identical service names on three nodes: Django, Postgres, Redis and two workers.
//! Under load, each daemon and node is killed once and upgraded once. Database sessions survive the
//! upgrades and a network outage.
//!
//! Uses Debian's packages, both as host processes and in containers that mount the host's `/usr`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, count, dir};
use crate::support::components::host_programs;
use crate::support::daemon::{free_port, http_post, try_send};
use crate::support::engine::IMAGE;
use crate::support::load::{Client, Load, RequestResult};
use crate::support::machines::DockerHosts;
use crate::support::netns::Hosts;
use crate::support::successor::SuccessorProcess;

const SHOPS: [&str; 2] = ["books", "music"];

/// The whole application. The web server stores an order and queues it; a worker marks it as handled.
const APPLICATION: &str = r#"
import os, sys, time, psycopg2, redis, django
from django.conf import settings
settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF="shop", SECRET_KEY="x", DATABASES={"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres",
    "HOST": "db", "PORT": os.environ["POSTGRES"]}})
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

def sql(text, *values):
    with connection.cursor() as cursor:
        cursor.execute(text, values)
        return cursor.fetchall() if cursor.description else []
def cache():
    return redis.Redis.from_url(os.environ["REDIS_URL"])
def order(request):
    sql("insert into orders values (%s, false)", request.body.decode())
    with cache() as queue:
        queue.lpush("orders", request.body)
        queue.connection_pool.disconnect()
    return HttpResponse()
def orders(request):
    sql("create table if not exists orders (id text, handled bool)")
    return HttpResponse("".join(f"<{id} {handled}>" for id, handled in sql("select * from orders")))
held = []
def session(request):
    """Uses an open transaction and a LISTEN, and never reconnects."""
    if not held:
        held.extend(psycopg2.connect(**connection.get_connection_params()).cursor() for _ in "123")
        held[1].connection.autocommit = held[2].connection.autocommit = True
        held[1].execute("listen news")
    transaction, listener, notifier = held
    transaction.execute("select txid_current()")
    notifier.execute("notify news")
    while not listener.connection.notifies:
        listener.execute("select 1")
    listener.connection.notifies.clear()
    return HttpResponse(f"transaction {transaction.fetchone()[0]}")
urlpatterns = [path("order", order), path("orders", orders), path("session", session)]
application = get_wsgi_application()

if __name__ == "__main__":
    queue = cache()
    while True:
        try:
            if item := queue.brpop("orders", 1):
                sql("update orders set handled = true where id = %s", item[1].decode())
        except Exception as error:
            print(error, flush=True)
            connection.close()
            time.sleep(0.1)
"#;

/// Runs `initdb` on first start, like the official image.
const POSTGRES_START_SCRIPT: &str = r#"
bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
if [ ! -e "$DATA/ready" ]; then
    "$bin/initdb" --no-sync --auth=trust "$DATA/pg" || exit
    echo "host all all all trust" >>"$DATA/pg/pg_hba.conf" && touch "$DATA/ready"
fi
exec "$bin/postgres" -D "$DATA/pg" -h "$BIND" -p "$PORT" -k "" -c shared_buffers=8MB
"#;

/// Directory with the application and the data of non-container databases.
struct AppDir(PathBuf);

impl Drop for AppDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Deploys a shop's components, pinning its database to the node with index `db_node`.
fn deploy(cluster: &Cluster, shop: &str, db_node: usize, directory: &Path, is_docker: bool) {
    let (postgres, redis) = if is_docker {
        (5432, 6379)
    } else {
        (free_port(), free_port())
    };
    let put = |name: &str, script: &str, mut document: Value| {
        document["env"] = json!({
            "POSTGRES": postgres.to_string(), "REDIS_URL": format!("redis://cache:{redis}"),
            "PYTHONPATH": directory, "PYTHONDONTWRITEBYTECODE": "1", "PATH": "/usr/bin",
            "BIND": if is_docker { "0.0.0.0" } else { "127.0.0.1" },
            "DATA": if is_docker { "/data".into() } else { directory.join(shop) },
        });
        document[if is_docker { "entrypoint" } else { "command" }] = json!(["sh", "-c", script]);
        if is_docker {
            let mut volumes = host_programs();
            volumes.push(format!("{0}:{0}:ro", directory.display()));
            volumes.extend((name == "db").then(|| format!("{shop}-data:/data")));
            // Use each node's local image without pulling, because the image has a different digest
            // on each Docker engine.
            document["pull"] = json!("never");
            document["image"] = json!(IMAGE);
            document["volumes"] = json!(volumes);
        }
        cluster.nodes[0].put("components", &format!("{shop}-{name}"), &document);
    };
    let on = |node: usize| json!([format!("node=n{}", node % 3)]);
    let uses = ["db", "cache"].map(|name| format!("{name}={shop}-{name}"));
    let ready = "pg_isready -h 127.0.0.1 -p $PORT";
    let mut db = json!({"port": postgres, "max": 1, "constraints": on(db_node), "stop": {"signal": "SIGINT"}});
    // Postgres refuses to run as root, which owns a new volume or directory.
    let script = format!(
        "mkdir -p $DATA; chown postgres $DATA; exec setpriv --reuid=postgres --regid=postgres --clear-groups sh -c 'cd /; {POSTGRES_START_SCRIPT}'"
    );
    if !is_docker {
        // Add an explicit health check: Postgres opens its port before it is ready, and without an
        // image the node cannot recognize it as Postgres.
        db["health"] =
            json!({"command": ["sh", "-c", format!("/usr/lib/postgresql/*/bin/{ready}")]});
    }
    put("db", &script, db);
    put(
        "cache",
        "exec redis-server --bind $BIND --port $PORT --protected-mode no --save ''",
        json!({"port": redis, "max": 1, "constraints": on(db_node + 1)}),
    );
    let web =
        "exec python3 -m gunicorn --bind $BIND:$PORT --threads 8 --worker-tmp-dir /dev/shm shop";
    put(
        "web",
        web,
        json!({"uses": uses, "min": 2, "max": 2, "concurrency": 8, "stop": {"grace": "1s"}}),
    );
    put(
        "admin",
        web,
        json!({"uses": uses, "max": 1, "constraints": on(db_node + 1), "stop": {"grace": "1s"}}),
    );
    let admin = format!("{shop}-admin");
    let source = json!({"component": admin, "http": {"host": admin}});
    cluster.nodes[0].put("sources", &admin, &source);
    let worker = json!({"kind": "worker", "uses": uses, "min": 2, "stop": {"grace": "1s"}});
    put("worker", "exec python3 -m shop", worker);
    let source = json!({"component": format!("{shop}-web"), "http": {"host": shop}});
    cluster.nodes[0].put("sources", shop, &source);
    cluster.routed_everywhere(shop);
}

/// Uses each shop's database sessions, which cross nodes, and returns the IDs of their transactions.
fn transactions(cluster: &Cluster) -> [String; 2] {
    [0, 1].map(|db_node| {
        let host = format!("{}-admin", SHOPS[db_node]);
        let (status, text) = cluster.nodes[db_node + 1].ask(&host, "/session");
        assert_eq!(status, 200, "{text}\n{}", cluster.logs());
        text
    })
}

struct CustomerLoad {
    /// One customer for each shop and node, with the prefix of its order IDs.
    customers: Vec<(String, Load)>,
    /// The beginning and the end of each kill or outage.
    kills: Vec<Instant>,
    /// When the node of a shop's database or cache was down. New connections to those fail at once.
    closed: Vec<(&'static str, Range<Instant>)>,
}

impl CustomerLoad {
    fn start(cluster: &Cluster) -> Self {
        let mut customers = Vec::new();
        for shop in SHOPS {
            for ingress in cluster.ingresses() {
                let order = move |id: u64| format!("{shop}-{ingress}-{id}");
                let request = move |id| http_post("/order", shop, "", &order(id));
                let client = Client::new(&[ingress], request);
                let load = Load::closed_loop([client], Duration::from_millis(200));
                customers.push((format!("{shop}-{ingress}"), load));
            }
        }
        Self {
            customers,
            kills: Vec::new(),
            closed: Vec::new(),
        }
    }

    /// Excuses a node that is down, which a load balancer would skip, a request that was in flight
    /// while a daemon was being killed, and one to a shop that was closed.
    fn has_failed(&self, customer: &str, result: &RequestResult) -> bool {
        let kills = |until: Instant| self.kills.iter().filter(|at| **at <= until).count();
        let before = kills(result.planned);
        let is_excused =
            result.entrance.is_none() || before % 2 == 1 || before != kills(result.done);
        let was_closed = self.closed.iter().any(|(shop, time)| {
            customer.starts_with(shop) && result.planned < time.end && result.done > time.start
        });
        result.status() != 200 && !is_excused && !was_closed
    }

    /// Waits until every customer has been served again, so that no earlier call is still in
    /// flight.
    fn are_served(&self, cluster: &Cluster) {
        let since = Instant::now();
        let is_new = |result: &RequestResult| result.status() == 200 && result.done > since;
        cluster.until("all customers are served", || {
            self.customers
                .iter()
                .all(|(_, load)| load.results().iter().any(is_new))
        });
        for (name, load) in &self.customers {
            let results = load.results();
            let failed: Vec<_> = results
                .iter()
                .filter(|result| self.has_failed(name, result))
                .collect();
            assert!(failed.is_empty(), "{name}: {failed:#?}\n{}", cluster.logs());
        }
    }

    /// Stops ordering, and returns the IDs of the accepted orders.
    fn end(self) -> Vec<String> {
        let mut accepted = Vec::new();
        for (name, load) in self.customers {
            let served = load.end().into_iter().filter(|order| order.status() == 200);
            accepted.extend(served.map(|order| format!("{name}-{}", order.id)));
        }
        accepted
    }
}

/// Callback that kills the given instances on the node with the given index.
type KillInstances<'a> = &'a dyn Fn(usize, &[Value]);

/// Kills a daemon, and optionally its instances to simulate host loss. Restarts it once peers have
/// detected the failure.
fn kill(
    cluster: &mut Cluster,
    index: usize,
    customers: &mut CustomerLoad,
    kill_instances: Option<KillInstances<'_>>,
) {
    let mut instances = cluster.nodes[index].instances();
    instances.retain(|instance| instance["node"] == format!("n{index}"));
    let since = Instant::now();
    customers.kills.push(since);
    let killed = cluster.kill_9(index);
    kill_instances.inspect(|kill| kill(index, &instances));
    customers.kills.push(Instant::now());
    cluster.until("the others miss it", || {
        count(&cluster.nodes[0], "alive") == 2
    });
    cluster.start_again(index, killed);
    cluster.all_alive();
    for (db_node, shop) in SHOPS.into_iter().enumerate() {
        if [db_node, db_node + 1].contains(&index) {
            customers.closed.push((shop, since..Instant::now()));
        }
    }
    customers.are_served(cluster);
}

fn run_scenario(
    mut cluster: Cluster,
    directory: &AppDir,
    network: Option<&Hosts>,
    kill_instances: KillInstances<'_>,
) {
    std::fs::create_dir_all(&directory.0).expect("a directory");
    std::fs::write(directory.0.join("shop.py"), APPLICATION).expect("a file");
    for (db_node, shop) in SHOPS.into_iter().enumerate() {
        deploy(
            &cluster,
            shop,
            db_node,
            &directory.0,
            cluster.runtime == "docker",
        );
        // The first query wakes the database.
        let (status, text) = cluster.nodes[2].ask(shop, "/orders");
        assert_eq!(status, 200, "{text}\n{}", cluster.logs());
    }
    let mut successors = Vec::new();
    let mut customers = CustomerLoad::start(&cluster);
    customers.are_served(&cluster);
    for index in 0..3 {
        kill(&mut cluster, index, &mut customers, None);
        kill(&mut cluster, index, &mut customers, Some(kill_instances));
    }
    let open = transactions(&cluster);
    for node in &cluster.nodes {
        successors.push(SuccessorProcess::upgrade(node));
        cluster.all_alive();
        customers.are_served(&cluster);
        assert_eq!(transactions(&cluster), open);
    }
    if let Some(network) = network {
        customers.kills.push(Instant::now());
        network.split(&[1], &[0, 2]);
        thread::scope(|outage| {
            outage.spawn(|| {
                thread::sleep(Duration::from_secs(10));
                network.heal();
            });
            // The first shop has a query in flight throughout, and the second one is idle.
            assert_eq!(transactions(&cluster), open);
        });
        cluster.all_alive();
        customers.are_served(&cluster);
        assert_eq!(transactions(&cluster), open);
    }
    let accepted = customers.end();
    for shop in SHOPS {
        let (_, stored) = cluster.nodes[0].ask(shop, "/orders");
        for id in &accepted {
            let is_stored = stored.contains(&format!("<{id} "));
            assert_eq!(
                is_stored,
                id.starts_with(shop),
                "{id} in the database of {shop}"
            );
        }
        let request = http_post("/order", shop, "", "last");
        cluster.until("the workers handle an order", || {
            try_send(cluster.nodes[0].http, &request);
            cluster.nodes[0]
                .ask(shop, "/orders")
                .1
                .contains("<last True>")
        });
    }
}

#[test]
#[ignore = "requires root and dockerd"]
fn two_shops_in_containers_lose_no_order_and_no_call_while_nodes_die_and_are_upgraded() {
    let machines = DockerHosts::start("shop", 3);
    let directory = AppDir(dir("shop-in-containers"));
    run_scenario(
        machines.cluster(),
        &directory,
        Some(&machines.hosts),
        &|index, _| machines.engines[index].clear(),
    );
}

#[test]
#[ignore = "requires root and the Debian applications"]
fn two_shops_of_programs_lose_no_order_and_no_call_while_nodes_die_and_are_upgraded() {
    let directory = AppDir(dir("shop-of-programs"));
    run_scenario(
        Cluster::start("shop-programs", 3),
        &directory,
        None,
        &|_, instances| {
            let groups = instances
                .iter()
                .filter_map(|instance| instance["handle"].as_str());
            let groups = groups.map(|pid| format!("-{pid}"));
            let _ = Command::new("kill")
                .args(["-KILL", "--"])
                .args(groups)
                .output();
        },
    );
}
