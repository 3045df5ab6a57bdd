//! Tests of the routes that `--host` creates.

use maelstrom_admin::api::ProjectSpec;
use maelstrom_base::rng::Rng;

use super::*;

/// Translates `file` as the deploy that follows `last`. Returns the spec, and the diagnostics.
fn deploy(file: &Json, flags: &[String], last: &ProjectSpec) -> (Option<ProjectSpec>, String) {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("compose.yaml"), file.to_string()).expect("written");
    let options = Options {
        name: Some("p".to_owned()),
        working_dir: dir.path().to_owned(),
        ..Options::default()
    };

    let diagnostics = Diagnostics::default();
    let mut files = ComposeFiles::open(&options, &diagnostics).expect("a valid file");
    files.hosts = Hosts {
        given: flags.iter().map(|it| it.parse().expect("a flag")).collect(),
        last_name: last.host.clone(),
        last_flags: last.hosts.clone(),
        last_sources: last.sources.clone(),
        last_components: last.components.clone(),
        last_unrouted: last.unrouted_ports.clone(),
    };

    let spec = files.translate(true, &diagnostics).map(|it| it.spec);
    let notes = diagnostics.take();
    (spec, notes.iter().map(|it| format!("{it}\n")).collect())
}

fn deploy_with(file: &Json, flags: &str, last: &ProjectSpec) -> Result<ProjectSpec, String> {
    let flags: Vec<_> = flags.split_whitespace().map(str::to_owned).collect();
    let (spec, text) = deploy(file, &flags, last);
    spec.ok_or(text)
}

/// Maps the URL of each route to `NAME COMPONENT:PORT`.
fn routes(spec: &ProjectSpec) -> BTreeMap<String, String> {
    let text = |value: &Json| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };

    let mut all = BTreeMap::new();
    for (name, doc) in &spec.sources {
        let http = &doc["http"];
        let component = text(&doc["component"]);
        let main = &spec.components[&component].definition["port"];
        let port = match http.get("redirect") {
            Some(_) => "redirect".to_owned(),
            None => text(http.get("port").unwrap_or(main)),
        };

        let url = format!(
            "{}{}",
            http["host"].as_str().unwrap_or("*"),
            http["path"].as_str().unwrap_or("/")
        );
        all.insert(url, format!("{name} {component}:{port}"));
    }
    all
}

#[test]
fn a_named_route_is_remembered_until_other_flags_replace_it() {
    let file = json!({"services": {
        "web": {"image": "web", "ports": ["8000:80", "8001:81"]},
        "api": {"image": "api", "expose": [3000]},
        "docs": {"image": "docs"},
    }});
    let none = ProjectSpec::default();

    let refusal = deploy_with(&file, "a.test", &none).expect_err("no single candidate");
    let flags = "`--host a.test=web:80` or `--host a.test=web:81`";
    assert!(
        refusal.contains(flags) && refusal.contains("a.test=api:3000"),
        "{refusal}"
    );
    for (flags, error) in [
        ("a.test=web", "web has no single HTTP port"),
        ("a.test=wbe", "no service wbe"),
        ("a.test=api A.test=docs", "names a.test twice"),
    ] {
        let refusal = deploy_with(&file, flags, &none).expect_err(flags);
        assert!(refusal.contains(error), "{refusal}");
    }

    let first =
        deploy_with(&file, "b.test=web:81 a.test=api c.test=docs:90", &none).expect("valid");
    assert_eq!(routes(&first)["b.test/"], "p-web p-web:81");
    assert!(routes(&first)["a.test/"].ends_with("p-api:3000"));
    assert!(routes(&first)["c.test/"].ends_with("p-docs:90"));
    assert_eq!(first.components["p-docs"].definition["kind"], "service");
    assert_eq!(deploy_with(&file, "", &first).as_ref(), Ok(&first));

    let bare = deploy_with(&file, "b.test a.test c.test", &first);
    assert_eq!(bare.as_ref(), Ok(&first));

    let renamed = deploy_with(&file, "new.test", &first).expect("valid");
    assert_eq!(
        routes(&renamed),
        [("new.test/".to_owned(), "p-web p-web:81".to_owned())].into()
    );
}

#[test]
fn a_choice_is_made_again_once_its_port_has_left_the_file() {
    let file = |port: &str| json!({"services": {"web": {"image": "web", "ports": [port]}}});
    let first = deploy_with(&file("80:80"), "a.test", &ProjectSpec::default()).expect("valid");

    let second = deploy_with(&file("8443:8443"), "", &first).expect("valid");
    assert_eq!(routes(&second)["a.test/"], "p-web p-web:8443");
    assert_eq!(second.sources["p-web"]["http"].get("upstream_tls"), None);
}

#[test]
fn a_hostname_stays_with_a_service_that_a_deploy_skips() {
    let file = |replicas: u32| {
        json!({"services": {
            "web": {"image": "web", "ports": ["80:8000"], "deploy": {"replicas": replicas}},
            "admin": {"image": "admin", "ports": ["127.0.0.1:8080:8080"]},
        }})
    };
    let first = deploy_with(&file(1), "a.test", &ProjectSpec::default()).expect("valid");

    let second = deploy_with(&file(0), "a.test", &first).expect("valid");
    assert_eq!(routes(&second), BTreeMap::new());

    let third = deploy_with(&file(1), "a.test", &second).expect("valid");
    assert_eq!(routes(&third), routes(&first));
}

/// Adds a service, a port, a route or a flag. Returns the URL that a new route of the file claims.
fn add_something(
    rng: &mut Rng,
    step: u64,
    file: &mut Json,
    flags: &mut Vec<String>,
) -> Option<String> {
    let services = file["services"].as_object_mut()?;
    let index = rng.below(services.len() as u64) as usize;
    let (name, service) = services.iter_mut().nth(index)?;
    let port = 3000 + step;

    let mut route = match rng.below(9) {
        0 => {
            let published = [80, port][rng.below(2) as usize];
            let new = json!({"image": "app", "ports": [format!("{published}:8000")]});
            services.insert(format!("s{step}"), new);
            return None;
        }
        1 => {
            let ports = service["ports"].as_array_mut()?;
            ports.push(format!("{port}:{port}").into());
            return None;
        }
        2 => {
            let target = [String::new(), format!("={name}"), format!("={name}:{port}")];
            flags.insert(0, format!("h{step}.test{}", target[rng.below(3) as usize]));
            return None;
        }
        3 => json!({"host": format!("www{step}.test"), "redirect": "a.test"}),
        4 => json!({"host": format!("other{step}.test")}),
        5 => json!({"host": "*.test"}),
        6 => json!({"host": "a.test"}),
        _ => json!({"host": "a.test", "path": format!("/p{step}")}),
    };
    if route.get("redirect").is_none() && rng.below(2) == 0 {
        route["port"] = 8000.into();
    }
    let url = format!(
        "{}{}",
        route["host"].as_str()?,
        route["path"].as_str().unwrap_or("/")
    );

    // As a user would, this turns a single route into a list.
    let http = &mut service["x-maelstrom"]["http"];
    if let Json::Array(list) = http {
        list.push(route);
    } else if http.is_null() {
        *http = route;
    } else {
        *http = json!([http, route]);
    }
    Some(url)
}

#[test]
fn an_edit_that_only_adds_something_changes_no_existing_route() {
    let mut accepted = 0;
    for seed in 0..150 {
        let mut rng = Rng::from_seed(seed);
        let mut file = json!({"services": {"web": {"image": "app", "ports": ["8000:8000"]}}});
        let mut flags = vec!["a.test".to_owned()];
        let mut last = deploy_with(&file, "a.test", &ProjectSpec::default()).expect("valid");

        for step in 0..8 {
            let (mut edited, mut new_flags) = (file.clone(), flags.clone());
            let claimed = add_something(&mut rng, step, &mut edited, &mut new_flags);
            let is_repeated = new_flags != flags || rng.below(2) == 0;
            let given = if is_repeated { &new_flags[..] } else { &[] };

            // A refusal changes nothing. The node refuses two routes for one URL.
            let (spec, _) = deploy(&edited, given, &last);
            let Some(spec) = spec.filter(|it| routes(it).len() == it.sources.len()) else {
                continue;
            };

            let now = routes(&spec);
            for (url, target) in routes(&last) {
                let is_kept = now.get(&url) == Some(&target) || claimed.as_ref() == Some(&url);
                assert!(
                    is_kept,
                    "seed {seed}: {url} was {target}: {now:?}\n{edited}\n{given:?}"
                );
            }
            (file, flags, last) = (edited, new_flags, spec);
            accepted += 1;
        }
    }
    assert!(accepted > 800, "{accepted}");
}

#[test]
fn a_further_hostname_leads_to_the_site_and_a_host_port_is_refused() {
    let file = json!({"services": {
        "front": {"image": "front", "expose": [80]},
        "store": {"image": "store", "ports": ["127.0.0.1:7001:7000"]},
    }});
    let none = ProjectSpec::default();

    let spec = deploy_with(&file, "a.test=front www.a.test", &none).expect("valid");
    assert!(routes(&spec)["www.a.test/"].ends_with("p-front:80"));

    let refusal = deploy_with(&file, "a.test=store:7001", &none).expect_err("a host port");
    assert!(refusal.contains("`--host a.test=store:7000`"), "{refusal}");
}

#[test]
fn a_served_hostname_does_not_move_to_an_undeclared_port() {
    let file = |port: &str| json!({"services": {"web": {"image": "web", "ports": [port]}}});
    let none = ProjectSpec::default();
    let served = deploy_with(&file("3000"), "a.test=web:3000", &none).expect("valid");

    let typo = deploy_with(&file("3000"), "a.test=web:300", &served).expect_err("a typo");
    assert!(typo.contains("`--host a.test=web:3000`"), "{typo}");
    let stale = deploy_with(&file("4000"), "", &served).expect_err("the port has changed");
    assert!(stale.contains("`--host a.test=web:4000`"), "{stale}");

    // A new hostname takes nothing down, and keeps its port.
    let flags = "a.test=web:3000 admin.test=web:9000";
    let added = deploy_with(&file("3000"), flags, &served).expect("valid");
    assert!(routes(&added)["admin.test/"].ends_with("p-web:9000"));
    assert_eq!(deploy_with(&file("3000"), "", &added).as_ref(), Ok(&added));
}

#[test]
fn a_loopback_port_gets_a_route_only_if_it_is_named_or_has_one() {
    let none = ProjectSpec::default();
    for address in ["127.0.0.1", "[::1]", "localhost"] {
        let file = json!({"services": {
            "web": {"image": "web", "expose": [8080]},
            "admin": {"image": "admin", "ports": [format!("{address}:80:8081")]},
        }});

        let refusal = deploy_with(&file, "a.test", &none).expect_err(address);
        let flags = ["`--host a.test=web:8080`", "`--host a.test=admin:8081`"];
        assert!(flags.iter().all(|it| refusal.contains(it)), "{refusal}");
        let refusal = deploy_with(&file, "*.test", &none).expect_err(address);
        assert!(refusal.contains("`--host '*.test=web:8080'`"), "{refusal}");

        // An earlier version has made this choice for a bare flag.
        let mut chosen = deploy_with(&file, "a.test=admin", &none).expect("valid");
        chosen.hosts = [("a.test".to_owned(), "admin:8081".to_owned())].into();
        for flags in ["", "a.test"] {
            assert_eq!(deploy_with(&file, flags, &chosen).as_ref(), Ok(&chosen));
        }
    }
}

#[test]
fn a_route_of_the_file_does_not_prefer_a_loopback_port_unless_it_has_it() {
    let file = |expose: &[u16]| {
        json!({"services": {"web": {
            "image": "web",
            "expose": expose,
            "ports": ["127.0.0.1:9090:9090", "127.0.0.1:5432:5432"],
            "x-maelstrom": {"http": {"host": "a.test"}},
        }}})
    };
    let none = ProjectSpec::default();

    let refusal = deploy_with(&file(&[8080]), "", &none).expect_err("two candidates");
    assert!(refusal.contains("8080, 9090?"), "{refusal}");

    let first = deploy_with(&file(&[]), "", &none).expect("one candidate");
    let second = deploy_with(&file(&[8080]), "", &first).expect("a deployed route");
    assert_eq!(routes(&second)["a.test/"], "p-web p-web:9090");
}

fn published<'a>(spec: &'a ProjectSpec, component: &str) -> &'a Json {
    &spec.components[component].definition["publish"]
}

#[test]
fn the_ports_behind_a_route_stay_private_after_it_until_the_file_publishes_them() {
    let mut file = json!({"services": {
        "blue": {"image": "web", "ports": ["8000:80", "443:443", "8443:8443", "2222:22"]},
        "green": {"image": "web", "ports": ["8001:80"]},
    }});
    let first = deploy_with(&file, "a.test=blue:80", &ProjectSpec::default()).expect("valid");
    assert_eq!(published(&first, "p-blue"), &json!(["2222:22"]));
    assert!(first.unrouted_ports.is_empty());

    let (moved, text) = deploy(&file, &["a.test=green".to_owned()], &first);
    let moved = moved.expect("valid");
    assert_eq!(published(&moved, "p-blue"), &json!(["2222:22"]));
    assert!(text.contains("{publish: ['8000:80']}"), "{text}");
    assert_eq!(deploy_with(&file, "", &moved).as_ref(), Ok(&moved));

    let mut scaled_down = file.clone();
    scaled_down["services"]["blue"]["scale"] = 0.into();
    let skipped = deploy_with(&scaled_down, "a.test=green", &first).expect("valid");
    assert_eq!(deploy_with(&file, "", &skipped).as_ref(), Ok(&moved));

    let back = deploy_with(&file, "a.test=blue:80", &moved).expect("valid");
    assert_eq!(published(&back, "p-green"), &Json::Null);

    file["services"]["blue"]["x-maelstrom"] = json!({"publish": ["8000:80"]});
    let asked = deploy_with(&file, "", &moved).expect("valid");
    assert_eq!(published(&asked, "p-blue"), &json!(["2222:22", "8000:80"]));
}

#[test]
fn removing_a_route_or_an_allowlist_from_the_file_publishes_no_port() {
    let bare = json!({"services": {"web": {"image": "web", "ports": ["8000:80"]}}});
    for (source, expected) in [
        (json!({"http": {"host": "a.test"}}), Json::Null),
        (
            json!({"tcp": {"listen": 81, "allow": ["10.0.0.0/8"]}}),
            Json::Null,
        ),
        (json!({"tcp": {"listen": 81}}), json!(["8000:80"])),
    ] {
        let mut file = bare.clone();
        file["services"]["web"]["x-maelstrom"] = source.clone();
        let first = deploy_with(&file, "", &ProjectSpec::default()).expect("valid");

        let second = deploy_with(&bare, "", &first).expect("valid");
        assert_eq!(published(&second, "p-web"), &expected, "{source}");
    }
}

#[test]
fn a_route_with_only_a_path_gets_the_hostname_unless_it_is_deployed_for_all() {
    let file = json!({"services": {
        "web": {"image": "x", "ports": ["80:80"]},
        "hooks": {"image": "x", "expose": [80], "x-maelstrom": {"http": {"path": "/hook"}}},
    }});
    let host_of = |spec: &ProjectSpec| spec.sources["p-hooks"]["http"]["host"].clone();
    let deploy = |flags, last| deploy_with(&file, flags, last).expect("a project");

    let first = ProjectSpec::default();
    assert_eq!(host_of(&deploy("shop.test=web", &first)), "shop.test");
    let nameless = deploy("", &first);
    assert_eq!(host_of(&nameless), Json::Null);
    assert_eq!(host_of(&deploy("shop.test=web", &nameless)), Json::Null);

    let mut file = file.clone();
    file["services"]["hooks"]["x-maelstrom"]["http"]["host"] = Json::Null;
    let explicit = deploy_with(&file, "shop.test=web", &first).expect("a project");
    assert_eq!(host_of(&explicit), Json::Null);
}
