//! Tests for event source parsing and serialization.

use std::sync::LazyLock;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::FieldError;
use crate::fields::tests::{OptionalFieldStrategy, given, paths};
use crate::schema::tests::conforms;

fn name() -> SourceName {
    "in".parse().expect("a name")
}

/// Parses a definition and, if it is valid, asserts that its serialized forms conform to the JSON
/// Schema.
fn parse(doc: &Value) -> Result<Source, ValidationErrors> {
    static SCHEMA: LazyLock<Value> = LazyLock::new(Source::json_schema);
    let source = Source::parse(&name(), doc)?;
    for written in [source.to_doc(), source.with_defaults()] {
        assert!(conforms(&SCHEMA, &written), "{written}");
    }
    Ok(source)
}

fn good(doc: Value) -> Source {
    parse(&doc).unwrap_or_else(|errors| panic!("{doc}: {errors}"))
}

/// Returns a document's single validation error.
fn validation_error(doc: Value) -> FieldError {
    let ValidationErrors(mut errors) = parse(&doc).expect_err(&doc.to_string());
    assert_eq!(errors.len(), 1, "{doc}: {errors:?}");
    errors.remove(0)
}

#[test]
fn an_overlong_schedule_is_refused_unless_it_is_stored() {
    let schedule = format!("{}0 * * * *", "0,".repeat(600));
    let doc = json!({"component": "api", "cron": {"schedule": schedule}});
    assert!(Source::parse_stored(&name(), &doc).is_ok());

    let error = validation_error(doc);
    assert_eq!(error.field, "cron.schedule");
    assert_eq!(error.allowed, "at most 1024 bytes");
}

#[test]
fn invalid_route_options_name_their_field() {
    for (mut http, field) in [
        (json!({"redirect": "A.test"}), "redirect"),
        (
            json!({"forward_auth": "http://169.254.169.254/"}),
            "forward_auth",
        ),
        (json!({"forward_auth": "auth"}), "forward_auth"),
        (json!({"forward_auth_headers": ["a"]}), "forward_auth"),
        (json!({"cors": ["https://b.test/app"]}), "cors[0]"),
        (
            json!({"response_headers": ["Content-Length: 1"]}),
            "response_headers[0]",
        ),
        (
            json!({"response_headers": ["a: b\r\nc: d"]}),
            "response_headers[0]",
        ),
        (json!({"cors": ["null"]}), "cors[0]"),
        (
            json!({"cors": ["*"], "cors_credentials": true}),
            "cors_credentials",
        ),
    ] {
        http["host"] = json!("a.test");
        let error = validation_error(json!({"component": "api", "http": http}));
        assert_eq!(error.field, format!("http.{field}"));
    }
}

#[test]
fn each_kind_gets_its_defaults() {
    assert_eq!(
        good(json!({"component": "api", "http": {"host": "API.example.com"}})).with_defaults(),
        json!({"component": "api", "enabled": true,
            "http": {"host": "api.example.com", "path": "/", "method": null, "strip_prefix": false, "port": null, "allow": [],
                "basic_auth": null, "bearer_auth": null, "rate": null, "hold": false, "hsts": null,
                "forward_auth": null, "forward_auth_headers": [], "response_headers": [],
                "redirect": null, "compress": false, "cors": [], "cors_credentials": false, "upstream_tls": false,
                "async": false, "async_retries": null, "probes": []}})
    );
    assert_eq!(
        good(json!({"component": "api", "enabled": false, "cron": {"schedule": "0  8 * * mon", "path": "/run?x=1"}}))
            .with_defaults(),
        json!({"component": "api", "enabled": false, "cron": {"schedule": "0 8 * * mon", "timezone": "UTC",
            "dst_gap": "run-at-transition", "dst_overlap": "first",
            "method": "GET", "path": "/run?x=1", "headers": {}, "body": null, "timeout": null,
            "overlap": "allow", "missed": "latest", "start_deadline": "1h", "jitter": "0s", "retries": null,
            "delivery": "at-least-once"}})
    );
    assert_eq!(
        good(json!({"component": "api", "sqs": {"queue": "jobs.fifo", "path": "/job"}}))
            .with_defaults(),
        json!({"component": "api", "enabled": true, "sqs": {"queue": "jobs.fifo", "prefix": false, "path": "/job",
            "concurrency": 10, "batch": 1, "window": "0s", "wait": "20s", "visibility": "30s", "backoff": "10s", "refused": "retry",
            "region": null, "endpoint": null, "credentials": null, "timeout": null}})
    );
}

#[test]
fn the_spelling_does_not_matter() {
    let cron = |extra: Value| {
        let mut doc = json!({"schedule": "@daily", "path": "/", "body": "{}"});
        doc.as_object_mut()
            .expect("an object")
            .extend(extra.as_object().cloned().unwrap_or_default());
        good(json!({"component": "api", "cron": doc}))
    };
    let plain = cron(json!({"headers": ["Content-Type=text/plain"], "timezone": "europe/BERLIN"}));
    let other = cron(
        json!({"headers": {"content-type": "text/plain"}, "timezone": "Europe/Berlin", "method": "post"}),
    );
    assert_eq!(plain, other);
}

#[test]
fn a_queue_may_be_a_name_a_url_or_a_prefix() {
    for sqs in [
        json!({"queue": "https://sqs.eu-central-1.amazonaws.com/123456789012/jobs", "path": "/"}),
        json!({"queue": "http://[::1]:9324/queue/jobs.fifo", "path": "/", "endpoint": "http://localhost:9324"}),
        json!({"queue": "jobs-", "prefix": true, "path": "/", "region": "eu-central-1", "batch": 10}),
    ] {
        good(json!({"component": "api", "sqs": sqs}));
    }
}

#[test]
fn a_queue_url_outside_aws_needs_an_endpoint() {
    let missing = |sqs| {
        good(json!({"component": "api", "sqs": sqs}))
            .sqs()?
            .missing_endpoint()
    };
    let local = "http://127.0.0.1:9324/000000000000/jobs";
    let problem = missing(json!({"queue": local})).expect("a problem");
    assert!(problem.ends_with("set it to http://127.0.0.1:9324"));

    for sqs in [
        json!({"queue": local, "endpoint": "http://127.0.0.1:9324"}),
        json!({"queue": "arn:aws:sqs:eu-west-1:123456789012:jobs"}),
        json!({"queue": "jobs"}),
    ] {
        assert_eq!(missing(sqs), None);
    }
}

#[test]
fn the_region_of_a_queue_is_that_of_its_url_or_endpoint() {
    for (queue, endpoint, region) in [
        (
            "https://sqs.eu-west-1.amazonaws.com/123456789012/q",
            None,
            Some("eu-west-1"),
        ),
        (
            "https://sqs.eu-west-1.amazonaws.com/123456789012/q",
            Some("http://127.0.0.1:4566"),
            Some("eu-west-1"),
        ),
        (
            "arn:aws:sqs:eu-west-1:123456789012:q",
            None,
            Some("eu-west-1"),
        ),
        (
            "q",
            Some("https://sqs.eu-north-1.amazonaws.com"),
            Some("eu-north-1"),
        ),
        ("q", None, None),
    ] {
        let doc =
            json!({"component": "api", "sqs": {"queue": queue, "path": "/", "endpoint": endpoint}});
        assert_eq!(
            good(doc).with_defaults()["sqs"]["region"],
            json!(region),
            "{queue}"
        );
    }
}

#[test]
fn validation_errors_name_field_value_and_allowed_values() {
    for (kind, inner, at, shown, problem) in [
        (
            "http",
            json!({}),
            "http.host",
            "",
            "required unless `path` is set",
        ),
        (
            "http",
            json!("example.com"),
            "http",
            "\"example.com\"",
            "not an object",
        ),
        (
            "http",
            json!({"host": "a:80"}),
            "http.host",
            "\"a:80\"",
            "port",
        ),
        (
            "http",
            json!({"host": "a.*.b"}),
            "http.host",
            "\"a.*.b\"",
            "first label",
        ),
        (
            "http",
            json!({"path": "api"}),
            "http.path",
            "\"api\"",
            "start with /",
        ),
        (
            "http",
            json!({"path": "/a/../b"}),
            "http.path",
            "\"/a/../b\"",
            "..",
        ),
        (
            "http",
            json!({"path": "/", "strip_prefix": "maybe"}),
            "http.strip_prefix",
            "\"maybe\"",
            "supported value",
        ),
        (
            "http",
            json!({"path": "/", "hosst": "a"}),
            "http.hosst",
            "\"hosst\"",
            "did you mean host?",
        ),
        ("cron", json!({"path": "/"}), "cron.schedule", "", "missing"),
        (
            "cron",
            json!({"schedule": "0 0 31 2 *", "path": "/"}),
            "cron.schedule",
            "\"0 0 31 2 *\"",
            "does not exist",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "timezone": "Mars"}),
            "cron.timezone",
            "\"Mars\"",
            "zone",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "method": "GOT"}),
            "cron.method",
            "\"GOT\"",
            "mean GET?",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "body": {}}),
            "cron.body",
            "an object with 0 field(s)",
            "not a string",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "headers": {"Maelstrom-X": "a"}}),
            "cron.headers.Maelstrom-X",
            "\"Maelstrom-X\"",
            "reserved by",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "headers": {"a": "b\r\nc: d"}}),
            "cron.headers.a",
            "***",
            "not a valid header value",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "missed": "all:0"}),
            "cron.missed",
            "\"all:0\"",
            "supported value",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "missed": "all:101"}),
            "cron.missed",
            "\"all:101\"",
            "supported value",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "dst_gap": "both"}),
            "cron.dst_gap",
            "\"both\"",
            "supported value",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "overlap": "queu"}),
            "cron.overlap",
            "\"queu\"",
            "mean queue",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "retries": 17}),
            "cron.retries",
            "17",
            "out of range",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "retries": 1, "delivery": "at-most-once"}),
            "cron.retries",
            "1",
            "never repeats",
        ),
        (
            "cron",
            json!({"schedule": "@daily", "path": "/", "start_deadline": "1s"}),
            "cron.start_deadline",
            "\"1s\"",
            "too short",
        ),
        ("sqs", json!({"path": "/"}), "sqs.queue", "", "missing"),
        (
            "sqs",
            json!({"queue": "a b", "path": "/"}),
            "sqs.queue",
            "\"a b\"",
            "not a valid queue name",
        ),
        (
            "sqs",
            json!({"queue": "ftp://h/q", "path": "/"}),
            "sqs.queue",
            "\"ftp://h/q\"",
            "not an http",
        ),
        (
            "sqs",
            json!({"queue": "http://u:p@h/q", "path": "/"}),
            "sqs.queue",
            "\"http://***@h/q\"",
            "must not contain credentials",
        ),
        (
            "sqs",
            json!({"queue": "a.fifo", "prefix": true, "path": "/"}),
            "sqs.queue",
            "\"a.fifo\"",
            "queue name prefix",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "batch": 11}),
            "sqs.batch",
            "11",
            "out of range",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "concurrency": 0}),
            "sqs.concurrency",
            "0",
            "out of range",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "visibility": "9s"}),
            "sqs.visibility",
            "\"9s\"",
            "too short",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "wait": "21s"}),
            "sqs.wait",
            "\"21s\"",
            "too long",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "window": "6m"}),
            "sqs.window",
            "\"6m\"",
            "too long",
        ),
        (
            "sqs",
            json!({"queue": "q.fifo", "window": "5s"}),
            "sqs.window",
            "\"5s\"",
            "does not apply to a FIFO queue",
        ),
        (
            "sqs",
            json!({"queue": "q", "window": "5s"}),
            "sqs.window",
            "\"5s\"",
            "no effect",
        ),
        (
            "cron",
            json!({"schedule": "@every 24h", "timezone": "Europe/Berlin"}),
            "cron.timezone",
            "\"Europe/Berlin\"",
            "no effect",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "refused": "drop"}),
            "sqs.refused",
            "\"drop\"",
            "not a supported value",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "region": "EU"}),
            "sqs.region",
            "\"EU\"",
            "not a valid AWS region",
        ),
        (
            "sqs",
            json!({"queue": "https://sqs.eu-west-1.amazonaws.com/1/q", "path": "/", "region": "us-east-1"}),
            "sqs.region",
            "\"us-east-1\"",
            "does not match the region in the queue URL",
        ),
        (
            "sqs",
            json!({"queue": "https://sqs.eu-west-1.amazonaws.com/1/q", "path": "/", "endpoint": "https://sqs.us-east-1.amazonaws.com"}),
            "sqs.endpoint",
            "\"https://sqs.us-east-1.amazonaws.com\"",
            "different region",
        ),
        (
            "sqs",
            json!({"queue": "q", "path": "/", "endpoint": "h:1"}),
            "sqs.endpoint",
            "\"h:1\"",
            "not an http",
        ),
    ] {
        let error = validation_error(json!({"component": "api", kind: inner}));
        assert_eq!(
            (error.field.as_str(), error.value.as_str()),
            (at, shown),
            "{error}"
        );
        assert!(error.problem.contains(problem), "{error}");
        assert!(!error.allowed.is_empty(), "{error}");
    }
}

#[test]
fn exactly_one_trigger_and_a_component_are_needed() {
    assert!(
        validation_error(json!({"component": "api"}))
            .problem
            .contains("one of http, tcp, cron or sqs")
    );
    let both =
        json!({"component": "api", "http": {"path": "/"}, "sqs": {"queue": "q", "path": "/"}});
    assert!(
        validation_error(both)
            .problem
            .contains("must not combine http and sqs")
    );
    assert_eq!(
        validation_error(json!({"http": {"path": "/"}})).field,
        "component"
    );
    assert!(
        validation_error(json!({"component": "A", "http": {"path": "/"}}))
            .problem
            .contains("'A' at position 0")
    );
}

/// A source of each kind with only the required fields.
fn minimal() -> [Value; 3] {
    [
        json!({"component": "api", "http": {"path": "/"}}),
        json!({"component": "api", "cron": {"schedule": "@daily"}}),
        json!({"component": "api", "sqs": {"queue": "q"}}),
    ]
}

#[test]
fn the_canonical_document_has_no_defaults() {
    for doc in minimal() {
        assert_eq!(good(doc.clone()).to_doc(), doc);
    }
}

/// Generates arbitrary JSON, biased towards source field names.
fn any_json() -> impl Strategy<Value = Value> {
    let all = minimal()
        .map(|doc| paths(&good(doc).with_defaults()))
        .concat();
    let names: Vec<String> = all
        .iter()
        .filter_map(|path| path.rsplit('.').next())
        .map(str::to_owned)
        .collect();
    let texts = vec![
        "api",
        "/a",
        "a.example",
        "* * * * *",
        "@daily",
        "UTC",
        "q",
        "http://h/q",
        "3",
    ];
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "\\PC{0,12}".prop_map(Value::from),
        prop::sample::select(texts).prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 64, 8, move |inner| {
        let key = prop_oneof![4 => prop::sample::select(names.clone()), 1 => "\\PC{0,8}"];
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((key, inner), 0..8)
                .prop_map(|pairs| Value::Object(pairs.into_iter().collect())),
        ]
    })
}

/// Generates event source documents of any kind, possibly with conflicting fields.
fn any_doc() -> impl Strategy<Value = Value> {
    let seconds = |range: std::ops::Range<u32>| range.prop_map(|seconds| format!("{seconds}s"));
    let path = || "/[a-z?]{0,8}";
    let request = || {
        [
            given("method", prop::sample::select(METHODS.to_vec())),
            given(
                "headers",
                prop::collection::btree_map("[a-l][a-l-]{0,5}x", "[ -~]{0,8}", 0..3),
            ),
            given("body", "\\PC{0,12}"),
            given("timeout", seconds(1..80_000)),
        ]
    };
    let words = |words: &[&'static str]| prop::sample::select(words.to_vec());
    let http = [
        given("host", "(\\*\\.)?[a-z0-9_]{1,8}\\.[a-z]{2,5}"),
        given("strip_prefix", any::<bool>()),
        given("forward_auth", words(&["a/", "a:1/b?c"])),
        given(
            "cors",
            Just(["*", "HTTPS://a.test:443/", "capacitor://localhost"]),
        ),
    ];
    let cron = [
        given(
            "timezone",
            words(&["UTC", "Europe/Berlin", "America/Argentina/Buenos_Aires"]),
        ),
        given("dst_gap", words(&["skip", "run-at-transition"])),
        given("dst_overlap", words(&["first", "second", "both"])),
        given("overlap", words(&["allow", "forbid", "replace", "queue"])),
        given("missed", words(&["none", "latest", "all", "all:7"])),
        given("start_deadline", seconds(10..600_000)),
        given("jitter", seconds(0..80_000)),
        given("retries", 0..=16),
        given("delivery", words(&["at-least-once", "at-most-once"])),
    ];
    let sqs = [
        given("prefix", any::<bool>()),
        given("concurrency", 10..=120_000),
        given("batch", 1..=10),
        given("window", seconds(0..300)),
        given("wait", seconds(1..20)),
        given("visibility", seconds(10..40_000)),
        given("backoff", seconds(0..900)),
        given("refused", words(&["retry", "dead-letter"])),
        given("region", "[a-z]{2}-1"),
        given("endpoint", Just("http://localhost:9324")),
        given("timeout", seconds(1..80_000)),
    ];
    let schedule = words(&[
        "*/5 * * * *",
        "0 0 29 2 *",
        "@hourly",
        "@every 1m30s",
        "1 2 3 4 5 6",
    ]);
    let kind =
        |name: &'static str, section: BoxedStrategy<Value>, fields: Vec<OptionalFieldStrategy>| {
            (section, path(), fields, any::<bool>()).prop_map(
                move |(mut section, path, fields, enabled)| {
                    section["path"] = path.into();
                    fields
                        .into_iter()
                        .flatten()
                        .for_each(|(name, value)| section[name] = value);
                    json!({"component": "api", "enabled": enabled, name: section})
                },
            )
        };
    prop_oneof![
        kind("http", Just(json!({})).boxed(), http.into()),
        kind(
            "cron",
            schedule.prop_map(|it| json!({"schedule": it})).boxed(),
            cron.into_iter().chain(request()).collect()
        ),
        kind(
            "sqs",
            "[A-Za-z0-9_-]{1,20}"
                .prop_map(|it| json!({"queue": it}))
                .boxed(),
            sqs.into()
        ),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_json_makes_parse_panic_and_an_accepted_one_is_canonical(doc in any_json()) {
        match parse(&doc) {
            Ok(source) => prop_assert_eq!(parse(&source.to_doc()), Ok(source)),
            Err(ValidationErrors(errors)) => prop_assert!(!errors.is_empty()),
        }
    }

    #[test]
    fn a_source_survives_a_round_trip_through_its_documents(doc in any_doc()) {
        let source = parse(&doc);
        prop_assume!(source.is_ok());
        let source = source.expect("a source");
        prop_assert_eq!(parse(&source.to_doc()), Ok(source.clone()));
        prop_assert_eq!(parse(&source.with_defaults()), Ok(source));
    }
}

#[test]
fn queue_server_in_the_cluster_gets_short_polls_by_default() {
    let doc = json!({"component": "api", "sqs": {"queue": "q", "endpoint": "http://queue"}});
    let source = Source::parse(&"q".parse().unwrap(), &doc).unwrap();
    assert_eq!(source.with_defaults()["sqs"]["wait"], "2s");
    assert_eq!(source.to_doc(), doc);
}
