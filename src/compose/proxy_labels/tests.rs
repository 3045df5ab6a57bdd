//! Tests of the routes that proxy labels define.

use serde_json::{Value as Json, json};

use crate::compose::tests::{good, read};

/// A service with these labels, in which `R.` and `M.` abbreviate Traefik's prefixes.
fn labeled(labels: &[&str]) -> String {
    let labels = json!(labels)
        .to_string()
        .replace("R.", "traefik.http.routers.")
        .replace("M.", "traefik.http.middlewares.");
    format!("services:\n  web: {{image: web, command: serve, labels: {labels}}}\n")
}

fn routes(file: &str) -> Json {
    let sources = good(&[("compose.yaml", file)]).spec.sources;
    let mut all = Vec::from_iter(sources.values().map(|source| source["http"].clone()));
    all.sort_by_key(|http| format!("{}{}", http["host"], http["path"]));
    all.into()
}

#[test]
fn router_pair_becomes_one_route_per_host_with_its_middlewares() {
    let file = labeled(&[
        "R.plain.rule=(Host(`a`) || Host(`b`)) && PathPrefix(`/api`)",
        "R.plain.entrypoints=web",
        "R.plain.middlewares=https-redirect@file",
        "R.tls.rule=(Host(`a`) || Host(`b`)) && PathPrefix(`/api`)",
        "R.tls.tls.certResolver=le",
        "R.tls.middlewares=all@docker",
        "M.all.chain.middlewares=all,lan,strip,login,rate",
        "M.lan.ipAllowList.sourceRange=10.0.0.0/8",
        "M.strip.stripprefix.prefixes=/api",
        "M.rate.ratelimit.average=5",
        "M.login.forwardauth.address=http://web:9091/verify?a=b",
        "traefik.http.services.web.loadbalancer.server.port=81",
    ]);
    let route = |host| {
        json!({
            "host": host, "path": "/api", "port": 81, "allow": ["10.0.0.0/8"], "strip_prefix": true,
            "rate": "5/s", "forward_auth": "p-web:9091/verify?a=b", "forward_auth_headers": [],
        })
    };
    assert_eq!(routes(&file), json!([route("a"), route("b")]));
}

#[test]
fn all_dialects_define_routes() {
    for keys in [
        "environment: {VIRTUAL_HOST: a, VIRTUAL_PORT: 81, LETSENCRYPT_HOST: a}",
        "labels: {caddy: a, caddy.reverse_proxy: '{{upstreams 81}}'}",
        "deploy: {labels: {traefik.frontend.rule: 'Host:a', traefik.port: 81}}",
    ] {
        let file = format!("services: {{web: {{image: web, {keys}}}}}");
        assert_eq!(
            routes(&file),
            json!([{"host": "a", "path": "/", "port": 81}])
        );
    }
    assert_eq!(
        routes(&labeled(&["R.a.rule=Host(`a`)", "traefik.enable=false"])),
        json!([])
    );
}

#[test]
fn labels_that_may_restrict_access_are_translated_or_refused() {
    let lan = "M.m.ipallowlist.sourcerange=10.0.0.0/8";
    for labels in [
        &["R.a.middlewares=login@file"][..],
        &["R.a.middlewares[0]=login"],
        &["R.a.middlewares=m@file", "M.m.compress=true"],
        &["R.a.middlewares=m", "M.m.plugin.sso.on=true"],
        &["R.a.middlewares=m", "M.m.basicauth.users=a:$$apr1$$x"],
        &["R.a.middlewares=m", "M.m.ipallowlist.sourcerange="],
        &[
            "R.a.middlewares=m",
            "M.m.headers.customrequestheaders.User=",
        ],
        &["R.a.entrypoints=vpn"],
        &["R.b.rule=Host(`b`) && Method(`GET`)"],
        &["R.a.tls.options=mtls@file"],
        &["R.b.rule=Host(`b`) && !PathPrefix(`/admin`)"],
        &[
            "R.b.rule=Host(`a`) && PathPrefix(`/admin`)",
            "R.b.middlewares=m",
            lan,
        ],
        &["caddy=b", "caddy.import=login"],
    ] {
        let file = labeled(&[&["R.a.rule=Host(`a`)"], labels].concat());
        let (project, text) = read(&[("compose.yaml", &file)]);
        assert!(
            project.is_none() && text.contains("error: compose.yaml:2"),
            "{file}{text}"
        );
        let remedied = file.replace("image:", "x-maelstrom: {http: {host: c, port: 1}}, image:");
        assert_eq!(routes(&remedied)[0]["host"], "c");
    }

    // Neither a more specific rule with a lower priority nor a published port opens a route.
    let file = labeled(&[
        "R.a.rule=PathPrefix(`/`)",
        "R.a.priority=99",
        "R.a.middlewares=m",
        lan,
        "R.b.rule=Host(`a`) && PathPrefix(`/x`)",
    ]);
    assert_eq!(
        routes(&file.replace("image:", "ports: ['8080:80'], image:")),
        json!([{"host": "a", "path": "/", "allow": ["10.0.0.0/8"]}, {"path": "/", "allow": ["10.0.0.0/8"]}])
    );
}

#[test]
fn ingress_replaces_traefik_and_keeps_the_login_of_its_entry_point() {
    let file = labeled(&["R.a.rule=Host(`a`)"])
        + "  proxy:
    image: traefik:v3
    ports: ['80:80', '443:443']
    command: [--providers.docker, '--entryPoints.in.address=:443', --entryPoints.in.http.middlewares=login@file]
    volumes: ['/var/run/docker.sock:/var/run/docker.sock', './conf:/conf']
";
    assert!(read(&[("compose.yaml", &file)]).0.is_none());
    let login = "http: {middlewares: {login: {basicAuth: {users: ['a:$2y$x']}}}}";
    let project = good(&[("compose.yaml", &file), ("conf/login.yml", login)]);
    assert!(project.permissions.is_empty());
    assert_eq!(Vec::from_iter(project.spec.components.keys()), ["p-web"]);
    let route = project.spec.sources.values().next().expect("a route");
    let secret = route["http"]["basic_auth"].as_str().expect("a login");
    assert!(
        project.spec.components["p-web"]
            .secrets
            .contains_key(secret)
    );
}

#[test]
fn restrictions_in_the_configuration_of_a_replaced_proxy_are_kept() {
    let proxy =
        "  proxy: {image: traefik, command: ['--providers.docker.constraints=Label(`a`, `b`)']}";
    assert_eq!(
        routes(&(labeled(&["R.a.rule=Host(`a`)"]) + proxy)),
        json!([])
    );
    assert_eq!(
        routes(&(labeled(&["R.a.rule=Host(`a`)", "a=b"]) + proxy))[0]["host"],
        "a"
    );

    let file = "services:
  web: {image: web, environment: {VIRTUAL_HOST: a}}
  proxy:
    build: ./proxy
    ports: ['80:80']
    volumes: ['/var/run/docker.sock:/tmp/docker.sock', './my.conf:/etc/nginx/conf.d/my.conf']
";
    good(&[
        ("compose.yaml", file),
        ("my.conf", "client_max_body_size 1g;"),
    ]);
    assert!(
        read(&[("compose.yaml", file), ("my.conf", "deny all;")])
            .0
            .is_none()
    );
}

#[test]
fn path_and_method_rules_match_whole_paths() {
    let file = labeled(&[
        "R.a.rule=Path(`/`)",
        "R.a.priority=99",
        "R.b.rule=Path(`/b`) && Method(`GET`, `put`)",
        "R.c.rule=PathPrefix(`/b`)",
        "R.ruleless.entrypoints=web",
    ]);
    let all = routes(&file);
    let all = all.as_array().expect("a list");
    assert_eq!(all.len(), 4);
    for route in [
        json!({"path": "/", "method": "ANY"}),
        json!({"path": "/b", "method": "GET"}),
        json!({"path": "/b", "method": "PUT"}),
        json!({"path": "/b"}),
    ] {
        assert!(all.contains(&route), "{all:?}");
    }
}

#[test]
fn headers_middleware_sets_response_headers() {
    let file = labeled(&[
        "R.a.rule=Host(`a`)",
        "R.a.middlewares=m",
        "M.m.headers.frameDeny=true",
        "M.m.headers.customFrameOptionsValue=SAMEORIGIN",
        "M.m.headers.contentTypeNosniff=true",
        "M.m.headers.browserXssFilter=false",
        "M.m.headers.stsSeconds=60",
        "M.m.headers.stsPreload=true",
        "M.m.headers.customResponseHeaders.Server=",
    ]);
    assert_eq!(
        routes(&file)[0]["response_headers"],
        json!([
            "server: ",
            "strict-transport-security: max-age=60; preload",
            "x-content-type-options: nosniff",
            "x-frame-options: SAMEORIGIN"
        ])
    );
    assert!(!read(&[("compose.yaml", &file)]).1.contains("warning"));
}

#[test]
fn open_router_below_a_protected_one_stays_open() {
    let file = labeled(&[
        "R.a.rule=Host(`a`)",
        "R.a.middlewares=m",
        "M.m.ipallowlist.sourcerange=10.0.0.0/8",
        "R.b.rule=Host(`a`) && PathPrefix(`/hooks`)",
    ]);
    assert_eq!(routes(&file)[1]["allow"], json!(["0.0.0.0/0", "::/0"]));
}
