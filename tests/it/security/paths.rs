//! Access policies on path prefixes.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::maelctl::expect;
use crate::support::sample;
use crate::support::workstation::Workstation;

/// A bcrypt hash of `hush`.
const USERS: &str = "ann:$2y$05$abcdefghijklmnopqrstuulzd.YqjLDl8lvpSmVj3De/fioSBHnUa";
const LOGIN: &str = "Authorization: Basic YW5uOmh1c2g=\r\n";

fn get(node: &Daemon, host: &str, path: &str, headers: &str) -> (u16, String) {
    node.send(&format!("GET {path}"), host, headers)
}

/// Routes the host `name` to the component `name`, and protects `prefix`.
fn protect(node: &Daemon, name: &str, prefix: &str) {
    let route = format!("-c {name} --http-host {name}");
    expect(0, node, &format!("cfg put USERS={USERS} --secret"));
    expect(0, node, &format!("es put {name} {route}"));
    expect(
        0,
        node,
        &format!("es put {name}-private {route} --http-path {prefix} --basic-auth USERS"),
    );
}

#[test]
fn disabled_protected_route_does_not_fall_through() {
    let node = &Daemon::start("process");
    node.put(
        "components",
        "app",
        &json!({"command": [sample::testapp()]}),
    );
    protect(node, "app", "/count");
    let statuses = || ["/", "/count", "//x/count"].map(|path| get(node, "app", path, "").0);
    assert_eq!(statuses(), [200, 401, 401]);
    assert_eq!(get(node, "app", "/count", LOGIN).0, 200);
    expect(0, node, "es pause app-private");
    assert_eq!(statuses(), [200, 404, 401]);
    expect(
        0,
        node,
        "es put replacement -c app --http-host app --http-path /count",
    );
    assert_eq!(get(node, "app", "/count", "").0, 200);
}

#[test]
fn forward_auth_covers_ambiguous_paths_and_fails_closed() {
    let cluster = Cluster::start("forward-auth", 2);
    let first = &cluster.nodes[0];
    // Each component has one instance, so one of the nodes must forward.
    for (name, timeout) in [("app", "60s"), ("auth", "60s"), ("hung", "1s")] {
        let doc = json!({"command": [sample::testapp()], "max": 1, "request_timeout": timeout});
        first.put("components", name, &doc);
    }
    let identity = "--forward-auth-headers Remote-User,Remote-Groups";
    for (name, flags) in [
        ("open", "app".to_owned()),
        (
            "count",
            "app --http-path /count --forward-auth auth/auth".to_owned(),
        ),
        (
            "whole",
            format!("whole --forward-auth auth/auth {identity}"),
        ),
        (
            "hung",
            "hung --forward-auth hung/sleep?ms=600000".to_owned(),
        ),
    ] {
        expect(
            0,
            first,
            &format!("es put {name} -c app --http-host {flags}"),
        );
        cluster.routed_everywhere(name);
    }
    let forged = "X-Forwarded-Uri: /forged\r\nX-Forwarded-Host: forged\r\n";
    for node in &cluster.nodes {
        for path in ["/count?a=b", "//x/count", "/%63ount", "/COUNT;x"] {
            let (status, seen) = get(node, "App.", path, forged);
            assert_eq!(status, 401, "{path}: {seen}");
            assert!(seen.contains(&format!("x-forwarded-uri: {path}")), "{seen}");
            assert!(
                seen.contains("x-forwarded-host: app") && !seen.contains("forged"),
                "{seen}"
            );
        }
        assert_eq!(get(node, "hung", "/", "").0, 504);
    }
    assert!(
        first
            .instances()
            .iter()
            .all(|instance| instance["component"] != "app")
    );
    let login = "Cookie: user=ann\r\nRemote-User: forged\r\nRemote.User: forged\r\n\
                 Remote-Groups: forged\r\nConnection: remote-user\r\n";
    for node in &cluster.nodes {
        let (status, seen) = get(node, "whole", "/", login);
        assert_eq!(status, 200, "{seen}");
        assert!(
            seen.to_lowercase().contains("remote-user: ann") && !seen.contains("forged"),
            "{seen}"
        );
    }
    expect(0, first, "es pause count");
    assert_eq!(get(first, "app", "/count", "").0, 404);
    assert_eq!(first.api("DELETE", "/v1/components/auth", "").0, 200);
    assert_eq!(get(first, "whole", "/", login).0, 404);
}

#[test]
fn a_client_forges_an_identity_on_no_route_of_the_application() {
    let node = &Daemon::start("process");
    for name in ["app", "auth", "other"] {
        node.put("components", name, &json!({"command": [sample::testapp()]}));
    }
    let auth = "--forward-auth auth/auth --forward-auth-headers Remote-User,Authorization";
    for route in [
        &format!("site -c app --http-host app {auth}"),
        "hooks -c app --http-host app --http-path /hooks --strip-prefix --allow 127.0.0.1",
        "www -c app --http-host www",
        "other -c other --http-host other",
    ] {
        expect(0, node, &format!("es put {route}"));
    }

    let sent = "Remote-User: forged\r\nRemote_User: forged\r\nAuthorization: Bearer own\r\n";
    for (host, path) in [("app", "/hooks/"), ("www", "/")] {
        let (status, seen) = get(node, host, path, sent);
        assert_eq!(status, 200, "{seen}");
        assert!(
            seen.contains("Bearer own") && !seen.contains("forged"),
            "{seen}"
        );
    }
    assert!(get(node, "other", "/", sent).1.contains("forged"));
}

#[test]
fn template_route_inherits_the_forward_auth_of_its_prefix() {
    let node = &Daemon::start("process");
    for name in ["app", "auth"] {
        node.put("components", name, &json!({"command": [sample::testapp()]}));
    }
    let auth = "--forward-auth auth/auth --forward-auth-headers Remote-User";
    expect(
        0,
        node,
        &format!("es put all -c auth --http-host app {auth}"),
    );
    expect(0, node, "es put one -c app --http-host app --method GET");
    assert_eq!(get(node, "app", "/", "").0, 401);
    let (_, seen) = get(
        node,
        "app",
        "/",
        "Cookie: user=ann\r\nRemote-User: forged\r\n",
    );
    for part in ["remote-user: ann", "maelstrom-route: get /"] {
        assert!(
            seen.to_lowercase().contains(part) && !seen.contains("forged"),
            "{seen}"
        );
    }
}

#[test]
fn release_that_reorders_routes_never_exposes_a_protected_path() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let mut routes = [
        json!({"host": "app", "path": "/count", "allow": ["192.0.2.1"]}),
        json!({"host": "app"}),
    ];
    std::thread::scope(|scope| {
        let releases = scope.spawn(|| {
            for _ in 0..3 {
                routes.reverse();
let service = |route: &serde_json::Value| json!({"command": [sample::testapp()], "x-maelstrom": {"http": route}});
let services = json!({"a": service(&routes[0]), "b": service(&routes[1])});
let file = json!({"name": "shop", "services": services});
                laptop.write("compose.yaml", &file.to_string());
                laptop.expect(0, node, "deploy");
            }
        });
        while !releases.is_finished() {
            let (status, body) = get(node, "app", "/count", "");
            assert!(matches!(status, 403 | 404), "{status} {body}");
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    });
    assert_eq!(get(node, "app", "/count", "").0, 403);
}

const WSGI: &str = r"
import posixpath, re
def app(request, start):
    start('200 OK', [])
    path = request.get('HTTP_X_ORIGINAL_URL') or request['PATH_INFO']
    path = posixpath.normpath('/' + re.sub(';[^/]*', '', path).lstrip('/'))
    return [b'private' if re.match('/admin(/|$)', path) else b'public']
";

const NODE: &str = r"
const parse = url => new URL(url, 'http://base').pathname
const readings = [parse, url => decodeURIComponent(parse(url)), url => parse(decodeURIComponent(url))]
require('http').createServer((request, response) => {
  const isPrivate = read => { try { return /^\/admin(\/|$)/i.test(read(request.url)) } catch { return false } }
  response.end(readings.some(isPrivate) ? 'private' : 'public')
}).listen(process.env.PORT, '127.0.0.1')
";

const NGINX: &str = r#"
mkdir -p nginx
cat >nginx.$PORT.conf <<END
daemon off; master_process off; pid nginx.$PORT.pid; events {}
http {
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  server {
    listen 127.0.0.1:$PORT;
    location ~* "^/admin(/|$)" { return 200 private; }
    location / { return 200 public; }
  }
}
END
exec /usr/sbin/nginx -e stderr -p "$PWD/nginx" -c "$PWD/nginx.$PORT.conf"
"#;

fn generate(random: &mut fastrand::Rng) -> (String, &'static str) {
    const SEPARATORS: &str = "/ / / / / / / / // \\ %2f %5C %252f ;/ ;x/ /./ /%2e/ %09/";
    const SEGMENTS: &str = "admin admin admin admin ADMIN %61dmin %2561dmin ad%09min adm%C4%B1n admin. \
                            x x x x u@x x:1 . .. %2e%2E .%09. %252e%252e ..; ; %00 %20 %0a %3f %23 ? # % %c0%af";
    const HEADERS: [&str; 4] = [
        "",
        "SCRIPT_NAME: /x\r\n",
        "PATH_INFO: /admin\r\n",
        "X-Original-URL: /admin\r\n",
    ];
    let mut path = "/".to_owned();
    for position in usize::from(random.bool())..random.usize(2..8) {
        let choices: Vec<_> = [SEPARATORS, SEGMENTS][position % 2].split(' ').collect();
        path.extend(random.choice(choices));
    }
    (path, HEADERS[random.usize(..HEADERS.len())])
}

/// `GENERATED_REQUESTS` sets the total number of unauthenticated requests.
#[test]
#[ignore = "requires gunicorn, Node.js and nginx"]
fn generated_requests_never_reach_a_protected_path() {
    let total = std::env::var("GENERATED_REQUESTS").map_or(3000, |n| n.parse().expect("a number"));
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777)).expect("chmod");
    for (file, text) in [("wsgi.py", WSGI), ("app.js", NODE), ("nginx.sh", NGINX)] {
        std::fs::write(dir.path().join(file), text).expect("a file");
    }
    let node = &Daemon::start("process");
    for (name, command) in [
        ("gunicorn", ["gunicorn", "wsgi:app"]),
        ("node", ["node", "app.js"]),
        ("nginx", ["sh", "nginx.sh"]),
    ] {
        node.put(
            "components",
            name,
            &json!({"command": command, "working_dir": dir.path()}),
        );
        protect(node, name, "/admin");
        let (status, body) = get(node, name, "/admin", LOGIN);
        assert_eq!(status, 200, "{name}: {}", node.explained(body));
        let mut random = fastrand::Rng::with_seed(1);
        let mut public = 0;
        let mut blocked = 0;
        for _ in 0..usize::div_ceil(total, 3) {
            let (path, headers) = generate(&mut random);
            let (status, body) = get(node, name, &path, headers);
            assert_ne!(body, "private", "{name}: {path} {headers}");
            public += usize::from(body == "public");
            // The control: with credentials, the same spelling does reach the protected path.
            if status == 401 && blocked < 20 && !path.starts_with("/admin") {
                blocked += usize::from(get(node, name, &path, LOGIN).1 == "private");
            }
        }
        assert!(
            public > total / 60 && blocked == 20,
            "{name}: {public} public, {blocked} blocked"
        );
    }
}
