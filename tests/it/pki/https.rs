//! HTTPS on real nodes: ACME certificates from the `pebble` test CA and user-supplied ones,
//! verified with curl, OpenSSL and Chromium.

#![allow(clippy::print_stderr, reason = "a test says if it cannot run")]

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, index_of};
use crate::support::daemon::{Daemon, KillOnDrop, NetworkLocation, Ports, free_port};
use crate::support::full_disk::ClusterDisks;
use crate::support::maelctl::{address, expect, until_diagnosed};
use crate::support::netns::Hosts;
use crate::support::sample;
use crate::support::successor::SuccessorProcess;
use crate::support::tokens::{call, token};

/// Nodes at 127.0.0.10 and the following addresses, with the same ports, and a CA that is not started yet.
struct AcmeTestbed {
    processes: Vec<KillOnDrop>,
    cluster: Cluster,
    /// Node ports (HTTPS, redirect), then Pebble ports (ACME, management, DNS, DNS management).
    ports: [u16; 6],
    temp_dir: tempfile::TempDir,
    _network: Hosts,
}

fn output(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().expect("it runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn view(node: &Daemon, name: &str) -> Value {
    node.find("/v1/certificates", name)
}

impl AcmeTestbed {
    fn start(test: &str, nodes: u8) -> Self {
        // Run in a private network namespace: Chromium aborts requests with ERR_NETWORK_CHANGED
        // when an interface appears, which on the host happens whenever a container starts.
        let network = Hosts::build(0);
        network.enter_switch().expect("a network namespace");
        let mut testbed = Self {
            cluster: Cluster::empty(),
            processes: Vec::new(),
            ports: std::array::from_fn(|_| free_port()),
            temp_dir: tempfile::tempdir().expect("a folder"),
            _network: network,
        };
        testbed.self_signed("ca", "IP:127.0.0.1");
        testbed.set_dns(&[]);
        let [https, redirect, acme, ..] = testbed.ports;
        let flags = format!(
            "--https 127.0.0.1{{index}}:{https} --redirect-port {redirect} --acme-ca https://127.0.0.1:{acme}/dir \
             --acme-root {}",
            testbed.file("ca.pem")
        );
        let mut cluster = Cluster::empty();
        cluster.flags = flags.split_whitespace().map(str::to_owned).collect();
        cluster.variables = vec![
            ("LD_PRELOAD", "libnss_wrapper.so".into()),
            ("NSS_WRAPPER_HOSTS", testbed.file("hosts")),
        ];
        let site = |index| NetworkLocation {
            host: IpAddr::from([127, 0, 0, 10 + index]),
            ..Ports::free().into()
        };
        testbed.cluster = cluster.join(test, (0..nodes).map(site).collect());
        let component = json!({"command": [sample::testapp()], "concurrency": 100});
        testbed.cluster.nodes[0].put("components", "shop", &component);
        testbed.cluster.everywhere("/v1/components/shop", 200);
        testbed
    }

    fn file(&self, name: &str) -> String {
        PathBuf::from(self.temp_dir.path())
            .join(name)
            .display()
            .to_string()
    }

    fn self_signed(&self, file: &str, names: &str) {
        let args = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={file} -keyout {file}.key \
             -out {file}.pem -addext subjectAltName={names} -addext basicConstraints=critical,CA:false"
        );
        output(
            Command::new("openssl")
                .args(args.split_whitespace())
                .current_dir(&self.temp_dir),
        );
    }

    /// Sets the names that the nodes can resolve. The CA has its own DNS server, which resolves
    /// every name to the first node.
    fn set_dns(&self, names: &[&str]) {
        let lines = names
            .iter()
            .flat_map(|name| (10..13).map(move |last| format!("127.0.0.{last} {name}\n")));
        let text = lines.collect::<String>() + "127.0.0.1 localhost\n";
        // Replace atomically: nodes may read at any time, and nss_wrapper detects changes by file
        // identity.
        fs::write(self.file("hosts.new"), text).expect("written");
        fs::rename(self.file("hosts.new"), self.file("hosts")).expect("renamed");
    }

    /// Starts the CA with a certificate lifetime of `seconds`. It deliberately rejects some nonces.
    fn start_ca(&mut self, seconds: u32) {
        let [https, redirect, acme, management, dns, dns_management] =
            self.ports.map(|port| format!("127.0.0.1:{port}"));
        let port = |address: &str| address[10..].parse::<u16>().expect("a port");
        let config = json!({"pebble": {
            "listenAddress": acme, "managementListenAddress": management, "certificate": "ca.pem",
            "privateKey": "ca.key", "httpPort": port(&redirect), "tlsPort": port(&https),
            "certificateValidityPeriod": seconds,
        }});
        fs::write(self.file("pebble.json"), config.to_string()).expect("written");
        let log = fs::File::create(self.file("pebble.log")).expect("a file");
        let mut server = Command::new("pebble-challtestsrv");
        server.args([
            "-management",
            &dns_management,
            "-dns01",
            &dns,
            "-defaultIPv4",
            "127.0.0.10",
        ]);
        server
            .args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="])
            .stdout(Stdio::null());
        self.processes
            .push(KillOnDrop(server.spawn().expect("it starts")));
        self.cluster
            .until("DNS answers", || std::net::TcpStream::connect(&dns).is_ok());
        let mut pebble = Command::new("pebble");
        pebble
            .args(["-config", "pebble.json", "-dnsserver", &dns])
            .current_dir(&self.temp_dir);
        pebble
            .env("PEBBLE_VA_NOSLEEP", "1")
            .env("PEBBLE_AUTHZREUSE", "0")
            .stdout(log);
        self.processes
            .push(KillOnDrop(pebble.spawn().expect("it starts")));
        let root = self.file("root.pem");
        let url = format!("https://{management}/roots/0");
        self.cluster.until("the CA answers", || {
            output(Command::new("curl").args(["-sk", "-o", &root, "-w", "%{http_code}", &url]))
                == "200"
        });
    }

    /// Points a name at `address` in the CA's DNS.
    fn point(&self, name: &str, address: IpAddr) {
        let body = json!({"host": name, "addresses": [address]}).to_string();
        self.cluster.until("DNS has the name", || {
            let url = format!("http://127.0.0.1:{}/add-a", self.ports[5]);
            output(Command::new("curl").args(["-s", "-w", "%{http_code}", "-d", &body, &url]))
                == "200"
        });
    }

    fn count_in_ca_log(&self, text: &str) -> usize {
        fs::read_to_string(self.file("pebble.log"))
            .expect("a log")
            .matches(text)
            .count()
    }

    /// Fetches a URL from a node with curl and returns head and body. `PORT` is replaced by the
    /// HTTPS port.
    fn curl(&self, node: &Daemon, url: &str, root: &str) -> String {
        let target = format!("::{}:", node.http.ip());
        let args = [
            "-sSi",
            "-m",
            "60",
            "--noproxy",
            "*",
            "--connect-to",
            &target,
            "--cacert",
            &self.file(root),
        ];
        output(
            Command::new("curl")
                .args(args)
                .arg(url.replace("PORT", &self.ports[0].to_string())),
        )
    }

    /// Loads a page in a browser that trusts the test CA's root.
    fn chromium(&self, node: &Daemon, name: &str) -> String {
        let script = format!(
            "mkdir -p .pki/nssdb; certutil -d sql:.pki/nssdb -A -t C,, -n pebble -i root.pem; timeout 120 chromium \
             --headless --no-sandbox --no-proxy-server --host-resolver-rules='MAP {name} {}, MAP * ~NOTFOUND' \
             --dump-dom https://{name}:{}/",
            node.http.ip(),
            self.ports[0]
        );
        output(
            Command::new("sh")
                .args(["-c", &script])
                .current_dir(&self.temp_dir)
                .env("HOME", self.temp_dir.path()),
        )
    }

    fn until_served(&self, name: &str, root: &str) {
        for node in &self.cluster.nodes {
            self.cluster
                .until(&format!("{name} has https at {}", node.http), || {
                    let response = self.curl(node, &format!("https://{name}:PORT/"), root);
                    response.starts_with("HTTP/2 200")
                        && response.to_lowercase().contains("x-forwarded-proto: https")
                });
        }
    }

    fn view(&self, name: &str) -> Value {
        view(&self.cluster.nodes[0], name)
    }

    /// Waits until all nodes agree on which one orders certificates.
    fn leader(&self, name: &str) -> usize {
        let mut leader = Value::Null;
        self.cluster.until("all agree on the leader", || {
            leader = self.view(name)["node"].clone();
            leader.is_string()
                && self
                    .cluster
                    .nodes
                    .iter()
                    .all(|node| view(node, name)["node"] == leader)
        });
        index_of(&leader)
    }

    fn until_error(&self, name: &str, part: &str) {
        let has = || {
            self.view(name)["error"]
                .as_str()
                .is_some_and(|error| error.contains(part))
        };
        self.cluster
            .until(&format!("the error of {name} has {part:?}"), has);
    }

    fn maelctl(&self, line: &str, code: i32) -> String {
        expect(code, &self.cluster.nodes[0], line)
    }

    fn route(&self, name: &str) {
        self.maelctl(
            &format!(
                "es put {} -c shop --http-host {name}",
                name.replace('.', "-")
            ),
            0,
        );
    }
}

#[test]
#[ignore = "requires root and Pebble"]
fn all_nodes_serve_one_certificate_despite_ca_outage_and_controller_crashes() {
    let mut testbed = AcmeTestbed::start("acme", 3);
    testbed.route("shop.test");
    testbed.until_error("shop.test", "no DNS record found");
    let steps = ["POST /order-plz", "POST /chalZ/", "POST /finalize-order/"];
    let names = ["shop.test", "order.test", "check.test", "issue.test"];
    testbed.set_dns(&names);
    testbed.until_error("shop.test", "the request to the CA failed");
    let plain = format!("http://shop.test:{}/?a=1", testbed.ports[1]);
    let response = testbed.curl(&testbed.cluster.nodes[0], &plain, "ca.pem");
    assert!(
        response.starts_with("HTTP/1.1 200"),
        "without a certificate http stays: {response}"
    );

    testbed.start_ca(86_400);
    testbed.until_served("shop.test", "root.pem");
    let response = testbed.curl(&testbed.cluster.nodes[1], &plain, "root.pem");
    let location = format!("location: https://shop.test:{}/?a=1", testbed.ports[0]);
    assert!(
        response.starts_with("HTTP/1.1 308") && response.contains(&location),
        "{response}"
    );

    for (name, step) in names[1..].iter().zip(steps) {
        let orderer = testbed.leader("shop.test");
        testbed.point(name, testbed.cluster.nodes[(orderer + 1) % 3].http.ip());
        let before = testbed.count_in_ca_log(step);
        testbed.route(name);
        testbed
            .cluster
            .until(step, || testbed.count_in_ca_log(step) > before);
        let killed = testbed.cluster.kill_9(orderer);
        // Put the event source again, since it may have been lost with the killed node.
        testbed.route(name);
        testbed.until_served(name, "root.pem");
        testbed.cluster.start_again(orderer, killed);
        testbed.cluster.all_alive();
        testbed.until_served(name, "root.pem");
    }
    // Count node-down events: under load, a false failure detection can make two nodes place
    // certificate orders.
    let deaths: usize = testbed
        .cluster
        .nodes
        .iter()
        .map(|node| node.log().matches("node is down").count())
        .sum();
    let issued = testbed.count_in_ca_log("Issued certificate");
    assert!(
        issued == names.len() || deaths > 2 * steps.len(),
        "{issued} were issued"
    );

    testbed.maelctl("es rm issue-test", 0);
    assert_eq!(testbed.view("issue.test")["state"], "unused");
    let node = &testbed.cluster.nodes[2];
    node.signal("USR2");
    let _successor = SuccessorProcess::of(node);
    testbed.until_served("shop.test", "root.pem");
    for node in &testbed.cluster.nodes {
        let page = testbed.chromium(node, "shop.test").to_lowercase();
        assert!(page.contains("x-forwarded-proto: https"), "{page}");
    }
}

#[test]
#[ignore = "requires root and Pebble"]
fn rotation_replaces_certificate_keys_known_to_old_copies() {
    let mut testbed = AcmeTestbed::start("rotated-certificate", 2);
    testbed.set_dns(&["shop.test"]);
    testbed.start_ca(86_400);
    testbed.route("shop.test");
    testbed.until_served("shop.test", "root.pem");
    let key = |node: &Daemon| {
        let address = format!("{}:{}", node.http.ip(), testbed.ports[0]);
        let script = format!(
            "openssl s_client -servername shop.test -connect {address} 2>&1 | openssl x509 -noout -pubkey"
        );
        Some(output(Command::new("sh").args(["-c", &script])))
            .filter(|key| key.contains("PUBLIC KEY"))
    };
    let before = key(&testbed.cluster.nodes[0]).expect("a key");
    testbed.maelctl("cluster rotate --yes", 0);
    for node in &testbed.cluster.nodes {
        testbed.cluster.until("it has a new key", || {
            key(node).expect("https goes on") != before
        });
    }
    testbed.until_served("shop.test", "root.pem");
}

#[test]
#[ignore = "requires root and Pebble"]
fn certificate_is_renewed_and_ca_errors_are_shown() {
    let mut testbed = AcmeTestbed::start("renewal", 1);
    testbed.set_dns(&["short.test", "elsewhere.test"]);
    testbed.start_ca(12);
    testbed.route("short.test");
    testbed.cluster.until("it is issued", || {
        testbed.view("short.test")["expires_at"].is_string()
    });
    let first = testbed.view("short.test")["expires_at"].clone();
    testbed.cluster.until("it is renewed", || {
        testbed.view("short.test")["expires_at"] != first
    });
    testbed.until_served("short.test", "root.pem");

    testbed.point("elsewhere.test", [127, 0, 0, 99].into());
    testbed.route("elsewhere.test");
    testbed.until_error("elsewhere.test", "127.0.0.99");
    let table = testbed.maelctl("cert ls -o wide", 0);
    assert!(
        table.contains("failing") && table.contains("the CA returned an error"),
        "{table}"
    );
    testbed.cluster.until("it is a problem", || {
        testbed.cluster.nodes[0]
            .api("GET", "/v1/overview", "")
            .1
            .contains("certificate/elsewhere.test")
    });
}

#[test]
#[ignore = "requires root and Pebble"]
fn custom_certificate_is_served_and_sessions_resume_on_another_node() {
    let testbed = AcmeTestbed::start("own-certificate", 2);
    testbed.self_signed("own", "DNS:*.own.test");
    let cert = testbed.file("own.pem");
    let key = testbed.file("own.key");
    for (line, error) in [
        (
            format!("other.test --cert {cert} --key {key}"),
            "is not valid for other.test",
        ),
        (
            format!("a.own.test --cert {cert} --key {}", testbed.file("ca.key")),
            "does not match",
        ),
        (
            format!("a.own.test --cert {cert}"),
            "unencrypted private key",
        ),
    ] {
        let text = testbed.maelctl(&format!("cert put {line}"), 1);
        assert!(text.contains(error), "{text}");
    }
    testbed.maelctl(&format!("cert put *.own.test --cert {cert} --key {key}"), 0);
    testbed.maelctl("es put own -c shop --http-host a.own.test --hsts 1d", 0);
    testbed.until_served("a.own.test", "own.pem");
    let [first, other] = &testbed.cluster.nodes[..] else {
        panic!("two nodes")
    };
    let response = testbed.curl(first, "https://a.own.test:PORT/", "own.pem");
    assert!(
        response.contains("strict-transport-security: max-age=86400"),
        "{response}"
    );
    assert!(
        testbed.view("a.own.test").is_null(),
        "nothing is ordered for it"
    );
    let response = testbed.curl(first, "https://unknown.test:PORT/", "own.pem");
    assert!(response.contains("alert"), "the handshake ends: {response}");

    let connect = |node: &Daemon, flag: &str| {
        let address = format!("{}:{}", node.http.ip(), testbed.ports[0]);
        let args = [
            "s_client",
            "-tls1_2",
            "-servername",
            "a.own.test",
            "-connect",
            &address,
            flag,
        ];
        output(
            Command::new("openssl")
                .args(args)
                .arg(testbed.file("session")),
        )
    };
    testbed
        .cluster
        .until("the other node resumes the session", || {
            connect(first, "-sess_out").contains("New, TLSv1.2")
                && connect(other, "-sess_in").contains("Reused, TLSv1.2")
        });
    testbed.maelctl("cert rm --yes *.own.test", 0);
    testbed.cluster.until("it is gone", || {
        testbed
            .curl(other, "https://a.own.test:PORT/", "own.pem")
            .contains("alert")
    });
}

#[test]
#[ignore = "requires root and Pebble"]
fn ordering_fails_over_when_the_disk_of_the_leader_is_full() {
    let disks = ClusterDisks::mount("acme-full", 3);
    let mut testbed = AcmeTestbed::start("acme-full", 3);
    testbed.set_dns(&["shop.test"]);
    testbed.start_ca(86_400);
    testbed.route("shop.test");
    testbed.until_served("shop.test", "root.pem");
    // Add the host name before filling the disk: a node with a full disk cannot replicate the new
    // route and would fail its ACME challenge.
    testbed.route("late.test");
    testbed.cluster.routed_everywhere("late-test");
    let full = testbed.leader("late.test");

    disks.fill(&testbed.cluster, full);
    testbed.set_dns(&["shop.test", "late.test"]);

    let other = &testbed.cluster.nodes[(full + 1) % 3];
    testbed
        .cluster
        .until("another node has the certificate", || {
            let view = view(other, "late.test");
            view["state"] == "valid" && index_of(&view["node"]) != full
        });
}

#[test]
#[ignore = "requires root and Pebble"]
fn acme_challenges_reach_only_routes_with_the_exact_host() {
    let testbed = AcmeTestbed::start("acme-challenge", 1);
    testbed.self_signed("own", "DNS:*.own.test");
    let cert = testbed.file("own.pem");
    let key = testbed.file("own.key");
    testbed.maelctl(&format!("cert put *.own.test --cert {cert} --key {key}"), 0);
    let node = &testbed.cluster.nodes[0];
    for (name, http) in [
        ("victim", json!({"host": "api.own.test", "path": "/v1"})),
        ("hostless", json!({"path": "/.well-known"})),
        ("wildcard", json!({"host": "*.own.test"})),
        ("certbot", json!({"host": "certbot.own.test"})),
    ] {
        let source = json!({"component": "shop", "http": http});
        node.put("sources", name, &source);
    }
    // The test application has a 404 page of its own.
    let is_routed = |host| node.ask(host, "/.well-known/acme-challenge/token").1 == "status 404\n";
    node.until("it is routed", || is_routed("certbot.own.test"));
    assert_eq!(["api.own.test", "other.test"].map(is_routed), [false; 2]);
}

#[test]
#[ignore = "requires root and Pebble"]
fn rotation_deactivates_the_acme_account_known_to_old_copies() {
    let mut testbed = AcmeTestbed::start("acme-account", 3);
    testbed.set_dns(&["shop.test", "later.test"]);
    testbed.start_ca(86_400);
    testbed.route("shop.test");
    testbed.until_served("shop.test", "root.pem");
    let thumbprint = |node: &Daemon| node.ask("shop.test", "/.well-known/acme-challenge/x");
    let old = thumbprint(&testbed.cluster.nodes[2]);
    let is_replaced = |node: &Daemon| {
        let new = thumbprint(node);
        new.1.starts_with("x.") && new != old
    };
    let stolen = testbed.cluster.kill_9(2);
    testbed.maelctl("cluster rotate --grace 5s --yes", 0);
    testbed
        .cluster
        .until_all("the cluster has a new account", is_replaced);

    // The copy knows nothing of the rotation, and replaces its account only if the CA rejects it.
    testbed.cluster.nodes.clear();
    testbed.cluster.start_again(0, stolen);
    testbed.route("later.test");
    testbed.cluster.until("the old account is rejected", || {
        is_replaced(&testbed.cluster.nodes[0])
    });
}

#[test]
#[ignore = "requires root and Pebble"]
fn changing_the_ca_replaces_its_certificates() {
    let mut testbed = AcmeTestbed::start("acme-change", 1);
    testbed.set_dns(&["shop.test"]);
    testbed.start_ca(86_400);
    testbed.route("shop.test");
    testbed.until_served("shop.test", "root.pem");

    let stopped = testbed.cluster.kill_9(0);
    let old = format!(":{}/dir", testbed.ports[2]);
    testbed.ports[2..].fill_with(free_port);
    for flag in &mut testbed.cluster.flags {
        *flag = flag.replace(&old, &format!(":{}/dir", testbed.ports[2]));
    }
    testbed.cluster.start_again(0, stopped);
    testbed.until_error("shop.test", "the request to the CA failed");
    testbed.until_served("shop.test", "root.pem");
    // This overwrites `root.pem` with a new root.
    testbed.start_ca(86_400);
    testbed.until_served("shop.test", "root.pem");
}

#[test]
#[ignore = "requires root, Pebble and nginx"]
fn certificates_are_issued_behind_a_cdn_or_home_router_and_after_a_dns_change() {
    let mut testbed = AcmeTestbed::start("acme-proxied", 1);
    let names = ["cdn.test", "strict.test", "router.test", "moved.test"];
    testbed.set_dns(&names);
    testbed.start_ca(86_400);
    let proxy = IpAddr::from([127, 0, 0, 11]);
    let [https, http, ..] = testbed.ports;
    // Pebble resolves redirects without its DNS server, so they name an address.
    let cdn = |name: &str, address: &str, verify: &str| {
        format!(
            "server {{ listen {proxy}:{http}; server_name {name}; return 301 https://{address}:{https}$request_uri; }}
             server {{ listen {address}:{https} ssl; location / {{
                 proxy_pass https://127.0.0.10:{https}; proxy_set_header Host {name};
                 proxy_ssl_server_name on; proxy_ssl_name {name}; proxy_ssl_verify {verify}; }} }}"
        )
    };
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off;
         ssl_certificate ca.pem; ssl_certificate_key ca.key; proxy_ssl_trusted_certificate root.pem;
         server {{ listen {proxy}:{http}; return 200 other; }} {} {} }}",
        cdn("cdn.test", "127.0.0.20", "off"),
        cdn("strict.test", "127.0.0.21", "on"),
    );
    fs::write(testbed.file("nginx.conf"), config).expect("written");
    let mut nginx = Command::new("nginx");
    nginx.args([
        "-p",
        &testbed.file(""),
        "-c",
        "nginx.conf",
        "-e",
        "nginx.log",
    ]);
    testbed
        .processes
        .push(KillOnDrop(nginx.spawn().expect("it starts")));
    testbed.cluster.until("nginx listens", || {
        std::net::TcpStream::connect((proxy, http)).is_ok()
    });
    for name in names {
        if name != "router.test" {
            testbed.point(name, proxy);
        }
        testbed.route(name);
    }

    testbed.until_served("cdn.test", "root.pem");
    testbed.until_served("router.test", "root.pem");
    testbed.until_error("strict.test", "another server redirects");
    testbed
        .cluster
        .until("the temporary certificate is gone", || {
            let node = &testbed.cluster.nodes[0];
            testbed
                .curl(node, "https://strict.test:PORT/", "root.pem")
                .contains("alert")
        });

    testbed.until_error("moved.test", "resolves to 127.0.0.11");
    let url = format!("http://127.0.0.1:{}/clear-a", testbed.ports[5]);
    output(Command::new("curl").args(["-d", r#"{"host": "moved.test"}"#, &url]));
    let nginx = testbed.processes.last_mut().expect("nginx");
    nginx.0.kill().expect("killed");
    testbed.until_served("moved.test", "root.pem");
}

#[test]
#[ignore = "requires root and Pebble"]
fn project_urls_use_https_for_hosts_that_get_a_certificate() {
    let testbed = AcmeTestbed::start("https-urls", 1);
    let route = |host: &str| json!({"component": "p-web", "http": {"host": host}});
    let spec = json!({
        "components": {"p-web": {"service": "web", "definition": {"command": [sample::testapp()]}}},
        "sources": {"p-public": route("p.test"), "p-local": route("p.localhost")},
    });
    let (_, plan) = testbed.cluster.nodes[0].api("PUT", "/v1/projects/p", &spec.to_string());
    let public = format!("https://p.test:{}/", testbed.ports[0]);
    for text in [plan, testbed.maelctl("project show p --wait", 0)] {
        assert!(
            text.contains(&public) && text.contains("http://p.localhost"),
            "{text}"
        );
    }
}

#[test]
#[ignore = "requires root, Pebble and lego"]
fn lego_recipe_renews_a_wildcard_with_a_token_for_only_that_name() {
    let mut testbed = AcmeTestbed::start("lego", 1);
    testbed.start_ca(86_400);
    let node = &testbed.cluster.nodes[0];
    let [_, _, acme, _, dns, dns_management] = testbed.ports;
    let token = token(node, "lego", "certificates", &["*.example.com"]);
    let (_, body) = call(node, &token, "PUT certificates/bank.test", &json!({}));
    assert!(body.contains("may not use certificate bank.test"), "{body}");

    let provider = format!(
        r#"#!/bin/sh
        curl -sd "{{\"host\": \"$2\", \"value\": \"$3\"}}" http://127.0.0.1:{dns_management}/set-txt"#
    );
    fs::write(testbed.file("provider"), provider).expect("written");
    fs::set_permissions(testbed.file("provider"), fs::Permissions::from_mode(0o755)).expect("set");
    let flags = format!(
        "exec --dns.disable-cp --dns.resolvers 127.0.0.1:{dns} --server https://127.0.0.1:{acme}/dir"
    );
    let script = include_str!("../../../examples/wildcard-certificate/renew.sh")
        .replace(r#""$DNS_PROVIDER""#, &flags)
        .replace("maelctl", env!("CARGO_BIN_EXE_maelctl"));
    let mut recipe = Command::new("sh");
    recipe
        .args(["-c", &script])
        .env("DOMAIN", "example.com")
        .env("EMAIL", "you@example.com")
        .env("MAEL_NODE", address(node))
        .env("MAEL_TOKEN", token)
        .env("LEGO_CA_CERTIFICATES", testbed.file("ca.pem"))
        .env("EXEC_PATH", testbed.file("provider"))
        .env("EXEC_POLLING_INTERVAL", "1");
    for outcome in ["*.example.com created", "*.example.com updated"] {
        // Each run has a new container.
        let directory = tempfile::tempdir().expect("a directory");
        let text = output(recipe.current_dir(&directory));
        assert!(text.contains(outcome), "{text}");
    }
    assert_eq!(testbed.count_in_ca_log("Issued certificate"), 2);
    testbed.route("a.example.com");
    testbed.until_served("a.example.com", "root.pem");
}

#[test]
#[ignore = "requires root and Pebble"]
fn doctor_checks_dns_records_and_certificates() {
    let mut testbed = AcmeTestbed::start("doctor-dns", 1);
    let mut site = NetworkLocation::from(Ports::free());
    site.host = [127, 0, 0, 20].into();
    site.ports.http = testbed.ports[1];
    let _other_cluster = Cluster::start_at("doctor-other", vec![site]);
    let records = "127.0.0.10 shop.test\n127.0.0.20 other.test\n127.0.0.10 stale.test\n127.0.0.30 stale.test\n";
    fs::write(testbed.file("hosts.new"), records).expect("written");
    fs::rename(testbed.file("hosts.new"), testbed.file("hosts")).expect("renamed");
    testbed.start_ca(86_400);
    let node = &testbed.cluster.nodes[0];

    testbed.route("shop.test");
    testbed.route("stale.test");
    until_diagnosed(
        node,
        &[
            "dns shop.test ok",
            "certificate shop.test ok",
            "dns stale.test unknown no response from 127.0.0.30",
        ],
    );
    testbed.route("missing.test");
    testbed.route("other.test");
    until_diagnosed(
        node,
        &[
            "dns missing.test failed",
            "certificate missing.test failed",
            "dns other.test failed 127.0.0.20",
        ],
    );
}

#[test]
#[ignore = "requires root and Pebble"]
fn apply_waits_for_certificates_and_warns_about_missing_ones() {
    let mut testbed = AcmeTestbed::start("apply-certificate", 1);
    testbed.set_dns(&["shop.test"]);
    testbed.start_ca(86_400);
    let file = json!({"name": "p", "services": {"web": {"x-maelstrom": {
        "command": [sample::testapp()],
        "sources": {"p-a": {"http": {"host": "shop.test"}}, "p-b": {"http": {"host": "missing.test"}}},
    }}}});
    fs::write(testbed.file("compose.yaml"), file.to_string()).expect("written");
    let output = testbed.maelctl(
        &format!("deploy --yes -f {}", testbed.file("compose.yaml")),
        0,
    );
    let warns = |host| output.contains(&format!("{host} has no valid certificate"));
    assert!(warns("missing.test"), "{output}");
    // The CA rejects nonces at random, which can fail the first order.
    assert!(
        testbed.view("shop.test")["state"] == "valid" || warns("shop.test"),
        "{output}"
    );
}
