//! Edge security against clients and local users: access policies, limits, error IDs and port
//! squatting.

#![allow(clippy::print_stderr, reason = "a test says if it cannot run")]

use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::json;

use crate::support::daemon::{Daemon, KillOnDrop, consistently, exchange, free_port};
use crate::support::maelctl::{code_and_text, expect, maelctl_at};
use crate::support::{assert_root, sample};

fn node_with_app() -> Daemon {
    let node = Daemon::start("process");
    node.put(
        "components",
        "app",
        &json!({"command": [sample::testapp()]}),
    );
    node
}

/// The password is `hush`.
const ANN: &str = "ann:$2y$05$abcdefghijklmnopqrstuulzd.YqjLDl8lvpSmVj3De/fioSBHnUa";

/// Sends a request as a trusted local proxy would on behalf of `client`.
fn send_request(node: &Daemon, client: &str, path: &str, login: &str) -> (u16, String) {
    let headers = format!("X-Forwarded-For: {client}\r\nAuthorization: {login}\r\n");
    node.send(&format!("GET {path}"), "app.test", &headers)
}

#[test]
fn access_policy_applies_to_every_spelling_of_a_path() {
    let node = node_with_app();
    let put = "es put admin -c app --http-host app.test --http-path /count --allow 10.0.0.0/8 --basic-auth USERS \
               --bearer-auth TOKENS";
    let (code, text) = code_and_text(&node, &put.split_whitespace().collect::<Vec<_>>());
    assert!(
        code != 0 && text.contains("setting USERS does not exist"),
        "{text}"
    );
    expect(0, &node, &format!("cfg put USERS={ANN} --secret"));
    expect(0, &node, "cfg put TOKENS=t0ken --secret");
    expect(0, &node, put);
    expect(0, &node, "es put open -c app --http-host app.test");
    expect(
        0,
        &node,
        "es put cafe -c app --http-host app.test --http-path /Status/caf%C3%A9 --allow 10.0.0.1",
    );
    let ann = "Basic YW5uOmh1c2g=";
    let wrong = "Basic YW5uOg==";
    for (client, path, login, status) in [
        ("192.0.2.7", "/", "", 200),
        ("10.0.0.1", "/count", ann, 200),
        ("10.0.0.1", "/count", "Bearer t0ken", 200),
        ("10.0.0.1", "/count", wrong, 401),
        ("10.0.0.1", "/count", "Bearer ann:hush", 401),
        ("192.0.2.7", "/count", ann, 403),
        ("10.0.0.1, 192.0.2.7", "/count", ann, 403),
        ("10.0.0.1", "//count", "", 401),
        ("10.0.0.1", "/./%63ount;x/", "", 401),
        ("10.0.0.1", "/%2fCOUNT", "", 401),
        ("10.0.0.1", "/;%2fx/count", "", 401),
        ("192.0.2.7", "/status/caf%c3%a9", "", 403),
    ] {
        assert_eq!(
            send_request(&node, client, path, login).0,
            status,
            "{client} {path} {login}"
        );
    }
    assert!(expect(0, &node, "es ls").contains("allowlist,basic-auth,bearer-auth"));
    assert!(expect(0, &node, "cfg ls").contains("event source "));
    assert_eq!(node.api("DELETE", "/v1/cfg/USERS", "").0, 409);
    expect(0, &node, "cfg rm --yes USERS --force");
    assert_eq!(send_request(&node, "10.0.0.1", "/count", ann).0, 401);
}

#[test]
fn a_login_file_is_checked_when_a_route_gets_it_and_when_it_changes() {
    let node = node_with_app();
    let store = |name: &str, file: &str| {
        code_and_text(
            &node,
            &["cfg", "put", &format!("{name}={file}"), "--secret"],
        )
    };
    let is_refusal = |(code, text): (i32, String), part: &str| {
        assert!(code != 0 && text.contains(part), "{text}");
        assert!(!text.contains("hush"), "{text}");
    };
    let status = |login| send_request(&node, "10.0.0.1", "/", login).0;
    let put = "es put app -c app --http-host app.test --basic-auth USERS --bearer-auth TOKENS";

    assert_eq!(store("TOKENS", "#\n#old\nt0ken").0, 0);
    assert_eq!(store("USERS", "# staff\nann:hush").0, 0);
    let words: Vec<_> = put.split_whitespace().collect();
    is_refusal(code_and_text(&node, &words), "in secret USERS, line 2");

    assert_eq!(store("USERS", &format!("\u{feff}{ANN}")).0, 0);
    expect(0, &node, put);
    is_refusal(store("USERS", "ann:hush"), "htpasswd -nB");
    is_refusal(store("TOKENS", "t0ken\n!hush"), "line 2");

    // A component's own setting hides the shared one.
    let own = ["cfg", "put", "USERS=ann:hush", "--component", "app"];
    is_refusal(code_and_text(&node, &own), "htpasswd -nB");

    let logins = [
        "Basic YW5uOmh1c2g=",
        "Bearer t0ken",
        "Bearer #",
        "Bearer #old",
    ];
    assert_eq!(logins.map(status), [200, 200, 401, 401]);
}

#[test]
fn rate_limited_client_gets_429_and_is_reported_while_others_are_served() {
    let node = node_with_app();
    expect(
        0,
        &node,
        "es put app -c app --http-host app.test --rate 2/h",
    );
    let clients = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "192.0.2.7"];
    assert_eq!(
        clients.map(|client| send_request(&node, client, "/", "").0),
        [200, 200, 429, 200]
    );
    let events = expect(0, &node, "events -o wide");
    assert!(
        events.contains("client 2001:db8::/64 exceeded a route's rate limit"),
        "{events}"
    );
}

#[test]
fn the_requests_of_a_source_on_hold_wait_until_it_is_resumed() {
    let node = node_with_app();
    expect(0, &node, "es put app -c app --http-host app.test");
    expect(0, &node, "es pause --hold app");
    assert!(expect(0, &node, "es ls").contains("held"));
    let window = std::time::Duration::from_millis(500);
    std::thread::scope(|scope| {
        let request = scope.spawn(|| node.get("app.test"));
        consistently(window, "the request is held", || {
            node.instances().is_empty() && !request.is_finished()
        });
        expect(0, &node, "es resume app");
        assert_eq!(request.join().expect("a thread"), 200);

        expect(0, &node, "es pause --hold app");
        let request = scope.spawn(|| node.get("app.test"));
        consistently(window, "the request is held", || !request.is_finished());
        expect(
            0,
            &node,
            "es put app -c app --http-host app.test --allow 10.0.0.0/8",
        );
        expect(0, &node, "es resume app");
        assert_eq!(
            request.join().expect("a thread"),
            403,
            "the new guard applies"
        );
    });
}

#[test]
fn a_client_gets_an_error_id_and_only_an_operator_the_reason() {
    let node = Daemon::start("process");
    node.put("components", "app", r#"{"command": ["/srv/secret/run"]}"#);
    expect(0, &node, "es put app -c app --http-host app.test");
    let (status, body) = send_request(&node, "192.0.2.7", "/", "");
    assert!(
        status == 503 && !body.contains("secret") && !body.contains("maelctl"),
        "{body}"
    );
    let response: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    let id = response["id"].as_str().expect("an ID");
    node.until("the ID is explained", || {
        code_and_text(&node, &["explain", id])
            .1
            .contains("/srv/secret/run")
    });
    assert_eq!(code_and_text(&node, &["explain", "0123456789abcdef"]).0, 5);
}

#[test]
fn idle_connections_do_not_exhaust_the_invoke_api() {
    let address = format!("127.0.0.1:{}", free_port());
    let node = Daemon::start_in(
        crate::support::cluster::dir("silent-invoke"),
        "process",
        &["--lambda-api", &address],
    );
    node.until("it accepts", || TcpStream::connect(&address).is_ok());
    let silent: Vec<_> = (0..400)
        .map(|_| TcpStream::connect(&address).expect("it accepts"))
        .collect();
    let stream = TcpStream::connect(&address).expect("it accepts");
    let request =
        crate::support::daemon::request("POST", "/2015-03-31/functions/none/invocations", "{}");
    assert_eq!(exchange(stream, &request).0, 404);
    let last = silent.last().expect("a connection");
    last.set_nonblocking(true).expect("an option");
    assert!(
        last.peek(&mut [0]).is_err(),
        "the call did not wait for their timeout"
    );
}

#[test]
fn idle_connections_do_not_exhaust_the_admin_api() {
    let node = Daemon::start("process");
    let silent: Vec<_> = (0..200)
        .map(|_| TcpStream::connect(node.api).expect("a connection"))
        .collect();
    expect(0, &node, "node ls");
    let socket = format!("unix:{}", node.dir.join("maelstrom.sock").display());
    assert_eq!(maelctl_at(&socket, &["node", "ls"]).0, 0);
    // The last idle connection must still be open, which proves that the commands did not simply
    // wait for idle connections to time out.
    let last = silent.last().expect("a connection");
    last.set_nonblocking(true).expect("an option");
    assert!(last.peek(&mut [0]).is_err(), "it is still open");
}

/// Starts a server as user `nobody`.
fn squat(port: u16) -> KillOnDrop {
    let address = format!("127.0.0.1:{port}");
    let mut command = Command::new("busybox");
    command.args(["httpd", "-f", "-h", "/usr/share", "-p", &address]);
    command.uid(65534).gid(65534).current_dir("/");
    KillOnDrop(command.spawn().expect("it starts"))
}

#[test]
#[ignore = "requires root"]
fn maelctl_sends_nothing_to_a_port_of_another_user() {
    assert_root();
    let node = Daemon::start("process");
    let port = free_port();
    let _stranger = squat(port);
    node.until("it listens", || {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    let (code, _, error) = maelctl_at(&format!("http://127.0.0.1:{port}"), &["node", "ls"]);
    assert!(
        code != 0 && error.contains("untrusted user 65534"),
        "{error}"
    );
}

#[test]
fn headers_that_override_the_checked_path_do_not_reach_the_instance() {
    for trusted_proxies in ["127.0.0.1/32", "192.0.2.1/32"] {
        let dir = crate::support::cluster::dir("overrides");
        let node = Daemon::start_in(dir, "process", &["--trusted-proxies", trusted_proxies]);
        let component = json!({"command": [sample::testapp()]});
        node.put("components", "app", &component);
        expect(0, &node, "es put app -c app --http-host app.test");
        for name in [
            "SCRIPT_NAME",
            "Path_Info",
            "REMOTE_USER",
            "X-Original-URL",
            "X_Rewrite.URL",
            "X-Script-Name",
            "X~Original+URI",
            "X!Real!IP",
        ] {
            let headers = format!("{name}: /forged\r\napi_key: kept\r\n");
            let (_, seen) = node.send("GET /", "app.test", &headers);
            assert!(seen.contains("kept") && !seen.contains("forged"), "{seen}");
        }
    }
}
