//! Service discovery by DNS, with the host's resolvers and programs mounted into containers.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::image::TestImage;
use crate::support::maelctl::code_and_text;
use crate::support::workstation::{Workstation, assert_has, outcome};

/// The servers declare no port. All services are in the mesh, and the client runs on a node of its own.
const PROJECT: &str = "name: dns
networks: {back: {}}
x-box: &box
  image: IMAGE
  entrypoint: []
  command: busybox httpd -f -p 8080 -h /etc
  stop_grace_period: 1s
  volumes: MOUNTS
  x-maelstrom: {constraints: [node=n1]}
services:
  client: {<<: *box, container_name: me, user: '65534', x-maelstrom: {constraints: [node=n0]}}
  web: {<<: *box, deploy: {replicas: 2}, networks: {default: {aliases: [www.test]}}}
  hidden: {<<: *box, networks: [back], hostname: git.example.com}
  migrate: {<<: *box, command: 'true', x-maelstrom: {kind: job}}
";

const LATER: &str = "  later: {<<: *box, hostname: late, expose: [8080]}\n";

const MUSL_CLIENT: &str = "#include <netdb.h>
int main(int count, char **words) { struct addrinfo *all; return !!getaddrinfo(words[1], 0, 0, &all); }";

const NGINX: &str = "pid /dev/shm/pid; events {} http { access_log off; resolver 127.0.0.11;
client_body_temp_path /dev/shm; proxy_temp_path /dev/shm; fastcgi_temp_path /dev/shm;
uwsgi_temp_path /dev/shm; scgi_temp_path /dev/shm;
server { listen 8081; location / { set $up later; proxy_pass http://$up:8080; } } }";

/// Floods the responder with valid, truncated, looping and oversized queries.
const FLOOD: &str = r#"
import random, socket
random.seed(1)
server = ("127.0.0.11", 53)
query = b"\0\1\1\0\0\1\0\0\0\0\0\0\3WeB\0\0\1\0\1"
udp = socket.socket(type=socket.SOCK_DGRAM)
for size in range(5000):
    for packet in query, query[:size % 21], query[:12] + b"\xc0\x0c\0\1\0\1", b"\x7f" * 12 + random.randbytes(size):
        udp.sendto(packet, server)
for stream in [socket.create_connection(server) for _ in range(100)]:
    stream.sendall(b"\xff\xff")
    stream.close()
"#;

/// Runs a script through Docker, which also works while the daemon is down.
fn shell(instance: &str, script: &str) -> (i32, String) {
    let container = format!("maelstrom-{instance}");
    outcome(Command::new("docker").args(["exec", &container, "/bin/sh", "-ec", script]))
}

fn output(instance: &str, script: &str) -> String {
    let (code, text) = shell(instance, script);
    assert_eq!(code, 0, "{script}: {text}");
    text.trim().to_owned()
}

fn instances(node: &Daemon, component: &str) -> Vec<String> {
    let all = code_and_text(node, &["ps", "-o", "name"]).1;
    let ids = all.lines().filter(|id| id.starts_with(component));
    ids.map(str::to_owned)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

fn system_mounts() -> Vec<String> {
    let dirs = ["/usr", "/lib", "/lib64"]
        .into_iter()
        .filter(|dir| Path::new(dir).exists());
    dirs.map(|dir| format!("{dir}:{dir}:ro")).collect()
}

fn workstation(image: &TestImage) -> Workstation {
    let laptop = Workstation::new();
    laptop.write("x/musl.c", MUSL_CLIENT);
    laptop.write("x/nginx.conf", NGINX);
    laptop.write("x/flood.py", FLOOD);
    let mut compiler = Command::new("musl-gcc");
    compiler.args(["-static", "-o", "musl", "musl.c"]);
    assert_eq!(
        outcome(compiler.current_dir(laptop.path("x"))),
        (0, String::new())
    );
    let mut mounts = system_mounts();
    mounts.push("./x:/x:ro".to_owned());
    let file = PROJECT.replace("IMAGE", &image.name);
    laptop.write(
        "compose.yaml",
        &file.replace("MOUNTS", &json!(mounts).to_string()),
    );
    laptop
}

#[test]
#[ignore = "requires root, Docker, musl-gcc, promtool, Node.js and nginx"]
fn services_resolve_exactly_the_names_on_their_networks() {
    let image = TestImage::get();
    let mut cluster = Cluster::start_of("dns", 2, "docker");
    let laptop = workstation(&image);
    let node = &cluster.nodes[0];
    laptop.expect(0, node, "deploy");
    let running = || ["dns-client", "dns-web", "dns-hidden"].map(|name| instances(node, name));
    let before = running();
    let client = &before[0][0];
    let replicas = &before[1];
    let hidden = &before[2][0];
    let run = |script: &str| output(client, script);
    let resolves = |name: &str| shell(client, &format!("getent hosts {name}")).0 == 0;
    let fetch = |host: &str| format!("curl -fsS -m 60 http://{host}:8080/hostname");

    // A new service restarts no other, so its name can only come from DNS.
    assert!(!resolves("later"));
    laptop.edit("compose.yaml", "  hidden:", &format!("{LATER}  hidden:"));
    let plan = laptop.expect(0, node, "deploy");
    assert!(!plan.contains("runs once"), "{plan}");
    assert_eq!(running(), before);
    node.until("the new name resolves", || resolves("later"));
    assert_eq!(run(&fetch("later")), "late");
    run("/x/musl later");
    run("RES_OPTIONS=use-vc getent hosts later");
    run("node -e 'dns.promises.resolve4(`later`); dns.promises.lookup(`later`)'");
    let go = "GODEBUG=netdns=go promtool query labels http://later:8080 job";
    assert_has(&shell(client, go).1, &["404"]);
    run("nginx -e /dev/shm/log -c /x/nginx.conf >/dev/null 2>&1");
    assert_eq!(run("curl -sS http://127.0.0.1:8081/hostname"), "late");

    // Aliases, replicas and jobs.
    assert_eq!(run(&fetch("me")), "client");
    run(&fetch("www.test"));
    node.until("both replicas are listed", || {
        shell(client, "getent hosts tasks.web").1.lines().count() == 2
    });
    for replica in replicas.iter().chain(replicas.iter().rev()) {
        assert_eq!(run(&fetch(replica)), output(replica, "hostname"));
    }
    assert!(resolves("migrate"));
    assert_ne!(shell(client, &fetch("migrate")).0, 0);

    // Docker knows these names, because the containers share its network.
    assert_eq!(output(hidden, "hostname"), "git.example.com");
    let address = output(hidden, "hostname -i");
    for name in ["hidden", "git", "git.maelstrom", &address] {
        assert!(!resolves(name), "{name}");
    }
    let inspect = [
        "inspect",
        "-f",
        "{{json .NetworkSettings}}",
        &format!("maelstrom-{hidden}"),
    ];
    assert!(
        !outcome(Command::new("docker").args(inspect))
            .1
            .contains("git.example.com")
    );

    // The responder needs no daemon, and a restarted daemon keeps the addresses.
    let lookup = "getent hosts later | cut -d ' ' -f 1";
    let later = run(lookup);
    let killed = cluster.kill_9(0);
    let flood = shell(client, "python3 /x/flood.py");
    let answer = shell(client, lookup).1;
    cluster.start_again(0, killed);
    assert_eq!((flood, answer.trim()), ((0, String::new()), &*later));
    cluster.all_alive();
    assert_eq!(run(&fetch(&later)), "late");

    // Leaving the network also revokes the cached address.
    let node = &cluster.nodes[0];
    laptop.edit(
        "compose.yaml",
        "hostname: late,",
        "hostname: late, networks: [back],",
    );
    laptop.expect(0, node, "deploy");
    node.until("the name is gone", || !resolves("later"));
    assert_ne!(shell(client, &fetch(&later)).0, 0);
}

#[test]
#[ignore = "requires root and Docker"]
fn projects_that_share_a_network_name_meet_in_the_mesh() {
    let image = TestImage::get();
    let laptop = Workstation::new();
    let cluster = Cluster::start_of("dns-shared", 1, "docker");
    let node = &cluster.nodes[0];
    let apply = |project: &str, name: &str, mut service: serde_json::Value| {
        service["image"] = json!(image.name);
        service["entrypoint"] = json!(["busybox", "httpd", "-f", "-p", "8080", "-h", "/etc"]);
        service["stop_grace_period"] = json!("1s");
        service["volumes"] = json!(system_mounts());
        let networks = json!({"default": {"external": true, "name": "proxy"}});
        let file = json!({"name": project, "services": {name: service}, "networks": networks});
        laptop.write("compose.yaml", &file.to_string());
        laptop.expect(0, node, "deploy --allow other-projects");
        instances(node, project).remove(0)
    };
    let web = apply(
        "first",
        "web",
        json!({"expose": [8080], "external_links": ["second-db-1:sql"]}),
    );
    let db = apply("second", "db", json!({"expose": [8080]}));

    let fetch = |from: &str, host: &str| {
        output(
            from,
            &format!("curl -fsS -m 60 http://{host}:8080/hostname"),
        )
    };
    assert_eq!(fetch(&db, "web"), "web");
    node.until("the new name resolves", || {
        shell(&web, "getent ahostsv4 db").0 == 0
    });
    for host in ["db", "db.proxy", "second-db-1", "sql"] {
        assert_eq!(fetch(&web, host), "db");
    }
}

/// Docker's own names on a user-defined network stand in for external names.
#[test]
#[ignore = "requires root and Docker"]
fn other_names_resolve_without_the_daemon_or_the_responder() {
    struct Network(String);
    impl Drop for Network {
        fn drop(&mut self) {
            outcome(Command::new("docker").args(["network", "rm", &self.0]));
        }
    }
    let image = TestImage::get();
    let network = Network(format!("dns-{}", std::process::id()));
    outcome(Command::new("docker").args(["network", "create", &network.0]));
    let mut cluster = Cluster::start_of("dns-forward", 1, "docker");
    let document = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "stop": {"grace": "1s"},
        "min": 1, "network": network.0, "peers": ["db"], "volumes": system_mounts(),
    });
    cluster.nodes[0].put("components", "app", &document);
    cluster.until("it runs", || cluster.nodes[0].states() == ["ready"]);
    let app = instances(&cluster.nodes[0], "app").remove(0);

    let killed = cluster.kill_9(0);
    let lookups = shell(
        &app,
        "getent ahostsv4 db app; RES_OPTIONS=use-vc getent ahostsv4 db app",
    );
    cluster.start_again(0, killed);
    assert_eq!(lookups.0, 0, "{}", lookups.1);

    // The reset shows that the new daemon is connected to the socket holder.
    shell(&app, "curl -m 60 http://db/");
    output(&app, "kill -KILL $(pgrep -f ^maelstrom-keeper)");
    cluster.until("Docker answers again", || {
        shell(&app, "getent ahostsv4 app").0 == 0
    });
}

#[test]
#[ignore = "requires root and Docker"]
fn dependencies_are_reachable_without_nat_rules() {
    let image = TestImage::get();
    let tools = Workstation::new();
    symlink("/bin/false", tools.path("iptables-restore")).expect("a link");
    let path = format!("{}:/usr/bin:/bin", tools.path("").display());
    let node = Daemon::start_changed(tools.path("node"), "docker", |daemon| {
        daemon.env("PATH", path);
    });
    let mut document = json!({
        "image": image.name, "pull": "never", "port": 5432, "env": {"BIND": "0.0.0.0"}, "stop": {"grace": "1s"},
    });
    node.put("components", "db", &document);
    document["port"] = json!(8080);
    document["env"]["FORWARD"] = json!("db:5432");
    document["uses"] = json!(["db"]);
    document["peers"] = json!(["db", "web"]);
    node.put("components", "web", &document);
    node.put(
        "sources",
        "web",
        r#"{"component": "web", "http": {"host": "web"}}"#,
    );

    assert_has(&node.ask("web", "/").1, &["db-"]);
    node.until("the limitation is logged", || {
        code_and_text(&node, &["logs", "web"])
            .1
            .contains("cannot add NAT rules")
    });
}
