//! `maelctl es put`: creates or replaces an event source.
//!
//! Converts flags into the document for the API; the node checks the values.

use maelstrom_admin::client::DefinitionKind;
use maelstrom_model::source::Trigger;
use serde::Serialize;

use crate::cli;
use crate::context::Context;
use crate::document::{Document, PutFlags, given};
use crate::exit::Failure;
use crate::names;
use crate::targets;

const EXAMPLES: &str = "\
Examples:
  maelctl es put web --component hello --http-host hello.example
  maelctl es put api --component hello --http-host '*.example' --http-path /api --strip-prefix
  maelctl es put todo --component todos --http-host api.example --method GET --http-path '/todos/{id}'
  maelctl es put wiki --component wiki --http-host wiki.example.com --basic-auth WIKI_USERS
  maelctl es put ssh --component gitea --tcp 2222 --port 22
  maelctl es put nightly --component hello --cron '0 3 * * *' --tz Europe/Berlin --path /clean
  maelctl es put jobs --component hello --sqs jobs --path /job --concurrency 20
  maelctl es put web -f web.yml
";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the event source (up to 60 lowercase letters, digits, hyphens and underscores)
    #[arg(value_parser = cli::name, add = names::sources())]
    name: String,
    /// Component that receives the events
    #[arg(long, short, value_name = "NAME", value_parser = targets::name, add = names::components())]
    component: Option<String>,
    /// Component port that receives the HTTP or TCP traffic [default: the `port` in the component's
    /// definition]
    #[arg(long)]
    port: Option<u16>,
    /// HTTP method that a route matches (`ANY` for all), or that a cron schedule sends [default for
    /// schedules: GET, or POST if there is a body]
    #[arg(long)]
    method: Option<String>,
    /// Keep the event source paused until you run `maelctl es resume`
    #[arg(long)]
    disabled: bool,
    /// Protections to remove, such as `allow` or `basic_auth`. A definition that merely omits one is
    /// refused
    #[arg(long, value_name = "FIELD", value_delimiter = ',')]
    unset: Vec<String>,
    #[command(flatten)]
    put: PutFlags,
    #[command(flatten)]
    http: HttpFlags,
    #[command(flatten)]
    tcp: TcpFlags,
    #[command(flatten)]
    cron: CronFlags,
    #[command(flatten)]
    sqs: SqsFlags,
    #[command(flatten)]
    request: RequestFlags,
}

// Each flag serializes to its field name in the corresponding document section.

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "HTTP routes (ingress)")]
struct HttpFlags {
    /// Hostname to match, such as `api.example.com` or `*.example.com` [default: any host]
    #[arg(long, value_name = "HOST")]
    #[serde(rename = "host")]
    http_host: Option<String>,
    /// Path prefix to match. For example, /api matches /api and /api/v1 but not /apis. With
    /// --method or parameters, as in `/todos/{id}` or `/{proxy+}`, the whole path must match
    /// [default: /]
    #[arg(long, value_name = "PATH")]
    #[serde(rename = "path")]
    http_path: Option<String>,
    /// Strip the path prefix, up to its first parameter, before forwarding the request
    #[arg(long)]
    strip_prefix: bool,
    /// IP allowlist, such as `10.0.0.0/8,2001:db8::7`. Other clients receive status 403, or a
    /// connection reset with --tcp [default: all clients]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    allow: Vec<String>,
    /// Require HTTP basic authentication, using a stored secret or configuration value that
    /// contains one line from `htpasswd -nB USER` for each user
    #[arg(long, value_name = "SETTING", add = names::settings())]
    basic_auth: Option<String>,
    /// Require a bearer token, using a stored secret or configuration value that contains one token
    /// per line
    #[arg(long, value_name = "SETTING", add = names::settings())]
    bearer_auth: Option<String>,
    /// Authorize each request with another component, given as `COMPONENT[:PORT]/PATH`. A 2xx status
    /// allows the request, and any other response is returned to the client
    #[arg(long, value_name = "ENDPOINT")]
    forward_auth: Option<String>,
    /// Headers to copy from the forward auth response to the request, such as `Remote-User`
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    forward_auth_headers: Vec<String>,
    /// Request rate limit per client, such as 10/s, 300/m or 1000/h. Each node enforces the rate
    /// limit independently. Excess requests receive status 429
    #[arg(long)]
    rate: Option<String>,
    /// Pause the HTTP route, so that incoming requests wait in a queue until you run `maelctl es
    /// resume`
    #[arg(long)]
    hold: bool,
    /// Send the Strict-Transport-Security (HSTS) header with this max-age, such as 365d
    #[arg(long, value_name = "DURATION")]
    hsts: Option<String>,
    /// Set a response header, such as `X-Frame-Options: DENY`. An empty value removes the header.
    /// Can be repeated
    #[arg(long, value_name = "HEADER")]
    response_headers: Vec<String>,
    /// Redirect all requests to this hostname with status 308, keeping the path and query
    #[arg(long, value_name = "HOST")]
    redirect: Option<String>,
    /// Compress text responses with gzip
    #[arg(long)]
    compress: bool,
    /// Origins that may send cross-origin (CORS) requests, such as `https://app.example.com`, or `*`
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',')]
    cors: Vec<String>,
    /// Allow the CORS origins to send cookies
    #[arg(long)]
    cors_credentials: bool,
    /// Connect to the instance over TLS, without verifying its certificate
    #[arg(long)]
    upstream_tls: bool,
    /// Store each request in the component's embedded queue, and respond with status 202
    #[arg(long = "async", id = "async")]
    #[serde(rename = "async")]
    is_async: bool,
    /// Number of retries before a queued request becomes a dead letter [default: 10]
    #[arg(long, value_name = "NUMBER")]
    async_retries: Option<u32>,
    /// Paths that monitors request, such as `/health`. They neither wake a project that sleeps nor
    /// keep it awake
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    probes: Vec<String>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "TCP ports")]
struct TcpFlags {
    /// TCP port to publish on every node
    #[arg(long = "tcp", value_name = "PORT")]
    listen: Option<u16>,
    /// Send the client's address to the server in a PROXY protocol header: `v1` or `v2`
    #[arg(long, value_name = "VERSION")]
    proxy_protocol: Option<String>,
    /// Accept remote clients for a host process or a container on the host network, which sees
    /// them as localhost
    #[arg(long)]
    appear_local: bool,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "Cron schedules")]
struct CronFlags {
    /// Cron expression with five fields, or six with leading seconds. `@daily`, `@every 5m` and the
    /// AWS forms `rate(5 minutes)` and `cron(0 8 ? * 2-6 *)` are also accepted
    #[arg(long = "cron", value_name = "EXPR")]
    schedule: Option<String>,
    /// IANA time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long = "tz", value_name = "ZONE")]
    timezone: Option<String>,
    /// HTTP request header (repeatable)
    #[arg(long = "header", value_name = "'NAME: VALUE'", value_parser = cli::header)]
    headers: Vec<(String, String)>,
    /// HTTP request body
    #[arg(long, value_name = "TEXT")]
    body: Option<String>,
    /// Concurrency policy when the previous run is still active: `allow` runs both, `forbid` skips
    /// the new run, `replace` cancels the old run, and `queue` delays the new run [default: allow]
    #[arg(long, value_name = "POLICY")]
    overlap: Option<String>,
    /// Which scheduled runs to catch up on if they were missed during an outage: `none`, `latest`,
    /// `all` (up to 100), or `all:N` for the last N [default: latest]
    #[arg(long, value_name = "POLICY")]
    missed: Option<String>,
    /// How long after its scheduled time a run may still start or be retried [default: 1h]
    #[arg(long, value_name = "DURATION")]
    start_deadline: Option<String>,
    /// Maximum start delay (jitter), which keeps cron schedules from all starting at the same
    /// moment. Maelstrom picks one delay up to this maximum and applies it to every run of the
    /// schedule [default: 0s]
    #[arg(long, value_name = "DURATION")]
    jitter: Option<String>,
    /// Number of times to retry a failed run, with exponential backoff [default: 0; 2 for
    /// functions]
    #[arg(long, value_name = "N")]
    retries: Option<String>,
    /// Delivery guarantee: `at-least-once` can repeat a run after a failure, and `at-most-once` can
    /// skip a run [default: at-least-once]
    #[arg(long, value_name = "GUARANTEE")]
    delivery: Option<String>,
    /// What to do when daylight saving time skips the scheduled time: `skip` or `run-at-transition`
    /// [default: run-at-transition]
    #[arg(long, value_name = "POLICY")]
    dst_gap: Option<String>,
    /// When to run if the scheduled time occurs twice because daylight saving time ends: at the
    /// `first` occurrence, at the `second`, or at `both` [default: first]
    #[arg(long, value_name = "POLICY")]
    dst_overlap: Option<String>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "SQS queues")]
struct SqsFlags {
    /// Name, URL or ARN of an SQS queue
    #[arg(long = "sqs", value_name = "QUEUE")]
    queue: Option<String>,
    /// Treat the queue name as a prefix and consume all matching queues
    #[arg(long)]
    prefix: bool,
    /// Maximum number of deliveries running across the cluster; a batch counts once [default: 10]
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Maximum number of SQS messages delivered to the component in one request, up to 10 [default:
    /// 1]
    #[arg(long, value_name = "N")]
    batch: Option<u32>,
    /// Maximum time to wait for a batch to fill (standard queues only) [default: 0s]
    #[arg(long, value_name = "DURATION")]
    window: Option<String>,
    /// Long polling wait time. A shorter wait speeds up node shutdown but uses more SQS API calls
    /// [default: 20s, or 2s if the endpoint is a component]
    #[arg(long = "poll-wait", value_name = "DURATION")]
    wait: Option<String>,
    /// Visibility timeout, which is extended automatically while a message is being processed
    /// [default: 30s]
    #[arg(long, value_name = "DURATION")]
    visibility: Option<String>,
    /// Initial retry delay for a failed message. The delay doubles after each failure, up to 15
    /// minutes [default: 10s]
    #[arg(long, value_name = "DURATION")]
    backoff: Option<String>,
    /// What to do when the component rejects a message with a 4xx status: `retry` or `dead-letter`
    /// [default: retry]
    #[arg(long, value_name = "ACTION")]
    refused: Option<String>,
    /// AWS region [default: taken from the queue URL, otherwise from the node's environment]
    #[arg(long)]
    region: Option<String>,
    /// URL of an SQS-compatible server. `http://COMPONENT:PORT` reaches a component and needs no
    /// credentials
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Name of a secret that contains ACCESS_KEY_ID:SECRET_ACCESS_KEY [default: the node's AWS
    /// credentials, or none for a component]
    #[arg(long, value_name = "SECRET")]
    credentials: Option<String>,
}

/// The flags for schedules and queues, which send requests.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Requests sent by schedules and queues")]
struct RequestFlags {
    /// HTTP request path, such as /tasks/clean [default: /]
    #[arg(long)]
    path: Option<String>,
    /// Timeout for each request to the component, including the time spent waiting for an available
    /// instance [default: the component's request timeout]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<String>,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand(&mut args.component, context).await?;
    let name = args.name.clone();
    let dry_run = args.put.dry_run;
    let expect = args.put.expect();

    let document = document(args)?;
    if !Trigger::NAMES.iter().any(|trigger| document.has(trigger)) {
        return Err(Failure::usage(
            "missing event source type: specify a route, TCP port, schedule or queue",
        )
        .hint(
            "use --http-host or --http-path, --tcp, --cron, --sqs, or -f FILE; see `maelctl es put \
                 --help` for examples",
        ));
    }

    let response = context
        .client
        .put(
            DefinitionKind::Source,
            &name,
            &document.into_value(),
            &expect,
            dry_run,
        )
        .await;
    context.put("event source", response, dry_run)
}

fn document(mut args: Args) -> Result<Document, Failure> {
    let mut doc = args.put.document()?;
    if let Some(component) = args.component.take() {
        doc.set("component", component);
    }
    if args.disabled {
        doc.set("enabled", false);
    }

    set_trigger(&mut doc, &mut args)?;
    if let Some(section) = Trigger::NAMES.iter().find(|name| doc.has(name)) {
        for field in &args.unset {
            doc.set(
                &format!("{section}.{}", field.replace('-', "_")),
                serde_json::Value::Null,
            );
        }
    }
    set_shared_flags(&mut doc, args)?;
    Ok(doc)
}

/// Applies the flags that belong to one kind of trigger.
fn set_trigger(doc: &mut Document, args: &mut Args) -> Result<(), Failure> {
    // `--allow` applies to both routes and TCP ports.
    let mut tcp = given(&args.tcp);
    let is_route = args.http.http_host.is_some() || args.http.http_path.is_some();
    if !args.http.allow.is_empty() && !is_route && (!tcp.is_empty() || doc.has("tcp")) {
        tcp.insert(
            "allow".to_owned(),
            std::mem::take(&mut args.http.allow).into(),
        );
    }

    // For each source kind, its flags and the subset that selects the kind.
    let all_kinds: [(_, _, &[&str]); 4] = [
        ("http", given(&args.http), &["host", "path"]),
        ("tcp", tcp, &["listen"]),
        ("cron", given(&args.cron), &["schedule"]),
        ("sqs", given(&args.sqs), &["queue"]),
    ];
    let mut kinds = all_kinds
        .into_iter()
        .filter(|(_, flags, _)| !flags.is_empty());
    let kind = kinds.next();
    if let (Some((first, ..)), Some((second, ..))) = (&kind, kinds.next()) {
        return Err(
            Failure::usage(format!("`{first}` and `{second}` flags cannot be combined")).hint(
                "an event source has exactly one type; see `maelctl es put --help` for the flags of each type",
            ),
        );
    }

    if let Some((kind, flags, selecting)) = kind {
        // A trigger given by flags overrides a different one in the file.
        if selecting.iter().any(|flag| flags.contains_key(*flag)) {
            let others = Trigger::NAMES.iter().filter(|name| **name != kind);
            others.for_each(|name| doc.remove(name));
        }
        doc.set_all(kind, &flags);
    }
    Ok(())
}

/// Applies the flags that several kinds of trigger share, to the kind that `doc` has.
fn set_shared_flags(doc: &mut Document, args: Args) -> Result<(), Failure> {
    if let Some(port) = args.port {
        let section = ["http", "tcp"]
            .into_iter()
            .find(|name| doc.has(name))
            .ok_or_else(|| Failure::usage("--port requires an HTTP route or --tcp"))?;
        doc.set(&format!("{section}.port"), port);
    }
    if let Some(method) = args.method {
        let section = ["http", "cron"]
            .into_iter()
            .find(|name| doc.has(name))
            .ok_or_else(|| Failure::usage("--method requires an HTTP route or --cron"))?;
        doc.set(&format!("{section}.method"), method);
    }

    let RequestFlags { path, timeout } = args.request;
    for (flag, field, value) in [("--path", "path", path), ("--timeout", "timeout", timeout)] {
        let Some(value) = value else { continue };
        let Some(section) = Trigger::NAMES
            .iter()
            .find(|name| !["http", "tcp"].contains(name) && doc.has(name))
        else {
            return Err(Failure::usage(format!("{flag} requires --cron or --sqs"))
                .hint("for an HTTP route, use --http-path to match a path, or the component's `request_timeout` field to set a timeout"));
        };
        doc.set(&format!("{section}.{field}"), value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use maelstrom_base::id::SourceName;
    use maelstrom_model::Source;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn every_flag_maps_to_a_source_field() {
        let name: SourceName = "s".parse().expect("a name");
        for (words, section) in [
            (
                vec![
                    "--http-host",
                    "a.example",
                    "--http-path",
                    "/a",
                    "--strip-prefix",
                    "--method=GET",
                    "--port",
                    "9090",
                    "--allow=10.0.0.0/8,::1",
                    "--basic-auth=USERS",
                    "--bearer-auth=TOKENS",
                    "--forward-auth=auth:9091/verify",
                    "--forward-auth-headers=Remote-User",
                    "--rate=5/s",
                    "--hold",
                    "--hsts=1d",
                    "--response-headers=a:b",
                    "--redirect=b.example",
                    "--compress",
                    "--cors=https://b.example",
                    "--cors-credentials",
                    "--upstream-tls",
                    "--async",
                    "--async-retries=5",
                    "--probes=/health",
                ],
                "http",
            ),
            (
                vec![
                    "--tcp",
                    "2222",
                    "--port",
                    "22",
                    "--allow=::1",
                    "--proxy-protocol=v2",
                    "--appear-local",
                ],
                "tcp",
            ),
            (
                vec![
                    "--cron",
                    "@daily",
                    "--tz",
                    "UTC",
                    "--method",
                    "POST",
                    "--header",
                    "a: b",
                    "--body",
                    "x",
                    "--path",
                    "/",
                    "--timeout",
                    "90s",
                    "--overlap",
                    "queue",
                    "--missed",
                    "all:3",
                    "--start-deadline",
                    "5m",
                    "--jitter",
                    "10s",
                    "--retries",
                    "2",
                    "--delivery",
                    "at-least-once",
                    "--dst-gap",
                    "skip",
                    "--dst-overlap",
                    "both",
                ],
                "cron",
            ),
            (
                vec![
                    "--sqs",
                    "q",
                    "--prefix",
                    "--concurrency",
                    "20",
                    "--batch",
                    "5",
                    "--window",
                    "1s",
                    "--poll-wait",
                    "10s",
                    "--visibility",
                    "60s",
                    "--backoff",
                    "5s",
                    "--refused",
                    "dead-letter",
                    "--region",
                    "eu-central-1",
                    "--endpoint",
                    "http://localhost:9324",
                    "--credentials",
                    "KEYS",
                    "--path",
                    "/",
                    "--timeout",
                    "90s",
                ],
                "sqs",
            ),
        ] {
            let line = ["put", "s", "--component", "c", "--disabled"]
                .into_iter()
                .chain(words);
            let args = TestCli::try_parse_from(line).expect("flags").args;
            let doc = document(args).expect("a document").into_value();
            let source = Source::parse(&name, &doc).expect("a source");
            let all = source.with_defaults();
            for field in all[section].as_object().expect("a section").keys() {
                assert!(
                    doc[section].get(field).is_some(),
                    "no flag sets {section}.{field}"
                );
            }
        }
    }
}
