use serde_json::{Value, json};

use super::*;

fn web(main: u16) -> Component {
    let doc = json!({"image": "app", "port": main});
    Component::parse(&"web".parse().expect("a name"), &doc).expect("valid")
}

/// The route of `a.test`.
fn site(component: &str, mut http: Value) -> Source {
    http["host"] = "a.test".into();
    let doc = json!({"component": component, "http": http});
    Source::parse(&"site".parse().expect("a name"), &doc).expect("valid")
}

fn replacement<'a>(old: &'a Component, new: &'a Component) -> Replacement<'a> {
    Replacement {
        old,
        new,
        versions: ["v1".to_owned()].into(),
        stops_first: false,
    }
}

/// The route as it is stored when version `v1` of `web` is being replaced.
fn followed(stored: Value, wanted: &[Source], mains: [u16; 2]) -> Source {
    let stored = site("web", stored);
    let [old, new] = mains.map(web);
    let changed = follow(
        std::slice::from_ref(&stored),
        wanted,
        &replacement(&old, &new),
    );
    changed.into_iter().next().unwrap_or(stored)
}

/// The ports of the old and the new version, where 0 is the main port.
fn ports(route: &Source) -> [u16; 2] {
    ["v1", "v2"].map(|version| route.port_of(version).map_or(0, u16::from))
}

fn is_protected(source: &Source) -> bool {
    route(source).is_some_and(|it| it.guards.restricts_access())
}

#[test]
fn each_version_gets_requests_on_its_own_port() {
    let port = |number: u16| json!({"port": (number > 0).then_some(number)});
    for (from, to, mains, expected) in [
        (9000, 9001, [80, 80], [9000, 9001]),
        (0, 9001, [80, 80], [0, 9001]),
        (9000, 0, [80, 80], [9000, 0]),
        (0, 0, [80, 81], [0, 0]),
        // The port stays, but another one becomes the main port.
        (0, 80, [80, 81], [80, 80]),
        (9000, 9000, [80, 81], [9000, 9000]),
    ] {
        let route = followed(port(from), &[site("web", port(to))], mains);
        assert_eq!(ports(&route), expected, "{from} to {to} with {mains:?}");

        let stored = Source::parse_stored(&route.name, &route.to_doc());
        assert_eq!(stored.expect("valid"), route);
    }
}

#[test]
fn a_route_that_leaves_its_service_does_not_follow_the_main_port() {
    for wanted in [vec![], vec![site("api", json!({}))]] {
        assert_eq!(ports(&followed(json!({}), &wanted, [80, 81])), [80, 80]);
    }
}

#[test]
fn a_route_of_a_stop_first_service_waits_on_a_port_that_stays_declared() {
    let old = web(80);
    let [stored, wanted] = [9000, 9001].map(|port| [site("web", json!({"port": port}))]);

    for (declared, follows) in [(9000, false), (9001, true)] {
        let mut new = web(80);
        new.expose.extend(NonZeroU16::new(declared));
        let change = Replacement {
            stops_first: true,
            ..replacement(&old, &new)
        };
        assert_eq!(
            follow(&stored, &wanted, &change).len(),
            usize::from(follows)
        );
    }
}

#[test]
fn a_route_that_turns_tls_on_keeps_its_port_until_both_can_change() {
    let wanted = site("web", json!({"port": 443, "upstream_tls": true}));
    assert_eq!(ports(&followed(json!({}), &[wanted], [80, 80])), [0, 0]);
}

#[test]
fn a_user_cannot_set_former_ports() {
    let doc = json!({"component": "web", "http": {"host": "a.test"}, "former_ports": "v1=22"});
    let source = Source::parse(&"site".parse().expect("a name"), &doc).expect("valid");
    assert_eq!(source.port_of("v1"), None);
}

#[test]
fn a_route_is_protected_while_either_of_its_ports_must_be() {
    let public = json!({"port": 80});
    let private = json!({"port": 9000, "allow": ["10.0.0.0/8"]});
    let name = web(80).name;

    for (from, to) in [(&public, &private), (&private, &public)] {
        let wanted = site("web", to.clone());
        let moving = followed(from.clone(), std::slice::from_ref(&wanted), [80, 80]);
        assert!(is_protected(&moving), "{from} to {to}");

        let mut standing = Standing::default();
        let stored = [moving];
        assert_eq!(
            standing.due(&stored, vec![wanted.clone()]),
            std::slice::from_ref(&wanted)
        );

        standing.outdated.insert(&name, ["v1".to_owned()].into());
        let halted = standing.due(&stored, vec![wanted]).remove(0);
        assert!(is_protected(&halted) && ports(&halted) == ports(&stored[0]));
    }
}

#[test]
fn a_url_is_checked_unless_it_has_followed_its_service() {
    let is_checked = |before: &Source, stored: &Source, wanted: &Source| {
        let sources = [before, stored, wanted].map(std::slice::from_ref);
        !moves(sources, &web(80), "v2").is_empty()
    };
    let [main, same, other] =
        [json!({}), json!({"port": 80}), json!({"port": 81})].map(|it| site("web", it));
    let elsewhere = site("api", json!({}));

    assert!(!is_checked(&main, &main, &same));
    assert!(is_checked(&main, &main, &other));
    assert!(!is_checked(&main, &other, &other));
    assert!(is_checked(&elsewhere, &elsewhere, &main));
    assert!(!is_checked(
        &main,
        &main,
        &site("web", json!({"redirect": "b.test"}))
    ));
}

#[test]
fn a_halt_leaves_a_url_on_its_old_port_if_only_that_is_open() {
    let login = || json!({"allow": ["10.0.0.0/8"]});
    let mut admin = site(
        "web",
        json!({"port": 80, "path": "/admin", "allow": ["10.0.0.0/8"]}),
    );
    admin.name = "admin".parse().expect("a name");

    for (before, others, open, expected) in [
        (json!({}), None, &[80][..], (80, false)),
        (json!({}), None, &[80, 81], (0, false)),
        // It may open the new port later.
        (json!({}), None, &[], (0, false)),
        (json!({"port": 9000}), None, &[80, 9000], (9000, false)),
        (login(), None, &[80], (80, true)),
        (json!({}), Some(admin), &[80], (0, false)),
    ] {
        let mut wanted = vec![site("web", json!({}))];
        wanted.extend(others);
        let before = [site("web", before)];
        let ports = open.iter().copied().collect();

        fall_back(&mut wanted, &before, [&web(80), &web(81)], &ports);

        let port = wanted[0].port().map_or(0, u16::from);
        assert_eq!(
            (port, is_protected(&wanted[0])),
            expected,
            "{before:?} {open:?}"
        );
    }
}
