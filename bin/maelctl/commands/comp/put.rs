//! `maelctl comp put`: creates or replaces a component.
//!
//! Converts flags into the document for the API; the node checks the values.

use std::io::Read as _;
use std::time::Duration;

use maelstrom::admin::Code;
use maelstrom::admin::api::{Expect, PutAnswer, PutQuery};
use maelstrom::admin::client::{ClientError, Kind};
use serde::Serialize;
use serde_json::Value;

use crate::cli::{self, Format};
use crate::commands::comp::rollout;
use crate::context::Context;
use crate::document::{Document, PutFlags};
use crate::exit::{Exit, Failure};
use crate::interrupt;
use crate::names;
use crate::wait::WaitOptions;

const EXAMPLES: &str = "\
Examples:
  maelctl comp put hello --image nginx:1 --port 80
  maelctl comp put hello --command '/usr/local/bin/hello --fast' --min 1 --env LEVEL=info
  maelctl comp put backup --kind job --command '/usr/local/bin/backup --all'
  maelctl comp put orders --kind function --image orders:3 --handler app.handler
  maelctl comp put mails --kind worker --command 'celery -A shop worker'
  maelctl comp put shop --image shop:1 --uses db --uses cache=shop-cache
  maelctl comp put hello -f hello.yml --memory 256MiB --wait
  maelctl comp put hello --image hello:2 --cfg DATABASE_URL --cfg TLS_KEY=/etc/tls.key
  maelctl comp show hello -o json | jq -c .definition | maelctl comp put twin -f -
";

pub(super) const SET_EXAMPLES: &str = "\
Examples:
  maelctl comp set hello --env LEVEL=debug
  maelctl comp set hello --image hello:3 --wait
  maelctl comp set hello --memory 512MiB --dry-run
";

/// The longest password in bytes; tokens of cloud registries have about 3 KiB.
const PASSWORD_MAX: u64 = 64 * 1024;

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the component: [a-z0-9][a-z0-9_-]*, at most 60 bytes
    #[arg(value_parser = cli::name, add = names::components())]
    name: String,
    #[command(flatten)]
    put: PutFlags,
    /// Wait until the rollout is done or has failed (then exit code 1)
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
    /// Forget the files of earlier versions, which pages that are still open may ask for
    #[arg(long, conflicts_with = "dry_run")]
    forget_files: bool,
    #[command(flatten)]
    what: What,
    #[command(flatten)]
    scale: Scale,
    #[command(flatten)]
    life: Life,
    #[command(flatten)]
    container: Container,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "Image or program")]
struct What {
    /// Container image, such as nginx:1
    #[arg(long)]
    #[serde(rename = "image.reference")]
    image: Option<String>,
    /// Program and its arguments; with --image, replaces the command of the image
    #[arg(long, value_name = "'CMD ARGS'")]
    command: Option<String>,
    /// What it does with events: `service` (a server that answers requests), `job` (a command that
    /// is started for each event and ends), `function` (made for AWS Lambda) or `worker` (gets none,
    /// and always runs) [default: service]
    #[arg(long, value_name = "KIND")]
    kind: Option<String>,
    /// Handler of a function, such as app.handler; replaces the command of the image
    #[arg(long, value_name = "NAME")]
    handler: Option<String>,
    /// Form in which a function gets HTTP requests: `2.0`, `1.0` or `alb` [default: 2.0]
    #[arg(long, value_name = "FORMAT")]
    events: Option<String>,
    /// Component that gets the asynchronous events and scheduled runs that a function has failed to
    /// handle
    #[arg(long, value_name = "NAME")]
    dead_letter: Option<String>,
    /// Working directory
    #[arg(long, value_name = "DIR", aliases = ["workdir", "working-dir"])]
    cwd: Option<String>,
    /// Port on which it listens [default: the exposed port of the image, or 8080; a program gets a
    /// free port in the variable PORT]
    #[arg(long)]
    port: Option<u16>,
    /// Whether a container gets its port in the variable PORT; if not, its port is the first that it opens
    /// [default: true]
    #[arg(long, value_name = "BOOL")]
    port_variable: Option<String>,
    /// Component that it calls by its name, as in db:5432; added to those that it has. A program also
    /// needs the PORT, unless that is the port of the component or stands in its own variables
    #[arg(long, value_name = "[NAME=]COMPONENT[:PORT]", value_delimiter = ',', add = names::components())]
    uses: Vec<String>,
    /// Further port that callers may reach; added to those that it has
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    expose: Vec<u16>,
    /// What callers send to its port: `tcp` (bytes) or `http` (requests, each to any instance)
    /// [default: http for a job, a function and with --health-path, else tcp]
    #[arg(long, value_name = "NAME")]
    protocol: Option<String>,
    /// Environment variable; added to those that it has
    #[arg(long = "env", short, value_name = "NAME=VALUE", value_parser = cli::pair)]
    env: Vec<(String, String)>,
    /// Setting or secret that it gets as a variable or a file (see `maelctl cfg`); added to those
    /// that it has
    #[arg(long = "cfg", value_name = "NAME[=VARIABLE|=/PATH|=./FILE]")]
    cfg: Vec<String>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "Resources and scaling")]
struct Scale {
    /// Instances that run even when idle
    #[arg(long, value_name = "N")]
    #[serde(rename = "instances.min")]
    min: Option<u32>,
    /// Maximum number of instances in the cluster
    #[arg(long, value_name = "N")]
    #[serde(rename = "instances.max")]
    max: Option<u32>,
    /// Maximum number of instances on one node
    #[arg(long, value_name = "N")]
    #[serde(rename = "instances.per_node")]
    per_node: Option<u32>,
    /// Run one instance on each node, or a job once on each
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(rename = "instances.global")]
    global: Option<String>,
    /// Run at most one instance: `strict` (never two, even during a network partition) or
    /// `best-effort`
    #[arg(long, value_name = "KIND")]
    singleton: Option<String>,
    /// Requests that one instance handles at once
    #[arg(long, value_name = "N")]
    #[serde(rename = "concurrency.limit")]
    concurrency: Option<u32>,
    /// WebSockets and event streams that one instance may have beside its requests
    #[arg(long, value_name = "N")]
    #[serde(rename = "concurrency.connections")]
    connections: Option<u32>,
    /// Whether a client gets the same instance again: `cookie` (from its first request on) or `none`
    /// [default: once an answer concerns this client alone]
    #[arg(long, value_name = "KIND")]
    affinity: Option<String>,
    /// Requests per instance at which another instance starts
    #[arg(long, value_name = "N")]
    #[serde(rename = "concurrency.target")]
    concurrency_target: Option<u32>,
    /// Memory that a node reserves for each instance, such as 128MiB
    #[arg(long, value_name = "SIZE")]
    #[serde(rename = "memory.reserve")]
    memory: Option<String>,
    /// Memory limit; an instance that uses more is killed
    #[arg(long, value_name = "SIZE")]
    #[serde(rename = "memory.limit")]
    memory_limit: Option<String>,
    /// CPU limit in cores, such as 0.5 or 500m
    #[arg(long, value_name = "CORES")]
    cpu: Option<String>,
    /// Requests that may wait for an instance
    #[arg(long, value_name = "N")]
    queue: Option<u32>,
    /// Largest request body, such as 64MiB, or `unlimited`
    #[arg(long, value_name = "SIZE")]
    max_body: Option<String>,
    /// Log each request, as `json` or `combined`; `maelctl logs NAME --access` prints the lines
    #[arg(long, value_name = "FORMAT")]
    access_log: Option<String>,
    /// `off` passes bodies on as they come, for a program that answers while it reads [default: on]
    #[arg(long, value_name = "on|off")]
    buffer: Option<String>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "Timeouts, health checks and rollouts")]
struct Life {
    /// Stop an instance that is idle for this long
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "idle.stop")]
    idle: Option<String>,
    /// Freeze an instance that is idle for this long; not for servers with worker processes, such
    /// as gunicorn or Puma [default: never]
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "idle.freeze")]
    freeze_after: Option<String>,
    /// Longest time from the start of an instance until it is ready
    #[arg(long, value_name = "DURATION")]
    start_timeout: Option<String>,
    /// Longest time from a request to its response headers, including a cold start
    #[arg(long, value_name = "DURATION")]
    request_timeout: Option<String>,
    /// Longest time of a function for one event [default: 30s]
    #[arg(long, value_name = "DURATION")]
    event_timeout: Option<String>,
    /// Health check: a GET of this path must return 2xx or 3xx [default: an accepted connection is
    /// enough]
    #[arg(long, value_name = "PATH")]
    #[serde(rename = "health.path")]
    health_path: Option<String>,
    /// Host header of the health check [default: the host of its HTTP source, else localhost]
    #[arg(long, value_name = "HOST")]
    #[serde(rename = "health.host")]
    health_host: Option<String>,
    /// Header of the health check; may be given several times
    #[arg(long = "health-header", value_name = "NAME=VALUE", value_parser = cli::pair)]
    #[serde(rename = "health.headers")]
    health_headers: Vec<(String, String)>,
    /// Command that checks an instance, run beside it: exit code 0 means that it is healthy
    #[arg(long, value_name = "'CMD ARGS'")]
    #[serde(rename = "health.command")]
    health_command: Option<String>,
    /// Time between two health checks
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "health.interval")]
    health_interval: Option<String>,
    /// Timeout of one health check
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "health.timeout")]
    health_timeout: Option<String>,
    /// Consecutive failures after which an instance is replaced
    #[arg(long, value_name = "N")]
    #[serde(rename = "health.failures")]
    health_failures: Option<u32>,
    /// Job that runs before a change takes effect, such as a migration; if it fails, nothing changes
    #[arg(long, value_name = "JOB")]
    before: Option<String>,
    /// When a change replaces an instance: `start-first` (no downtime) or `stop-first` (the old one
    /// ends before the new one starts)
    #[arg(long, value_name = "ORDER")]
    restart: Option<String>,
    /// Order of the nodes in a rollout: `parallel`, `series` (one by one), or `series-first` (one
    /// node, then all others)
    #[arg(long, value_name = "ORDER")]
    #[serde(rename = "rollout.order")]
    rollout_order: Option<String>,
    /// Whether to roll back a new definition that fails: `true` or `false`
    #[arg(long, value_name = "BOOL")]
    #[serde(rename = "rollout.rollback")]
    rollback: Option<String>,
    /// Longest time until an instance of a new definition is ready; after it the rollout fails
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "rollout.deadline")]
    rollout_deadline: Option<String>,
    /// How long the answers of a new definition are judged while an old instance stands by; 0s for not at all
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "rollout.trial")]
    rollout_trial: Option<String>,
    /// Signal that asks an instance to stop, such as SIGTERM
    #[arg(long, value_name = "SIGNAL")]
    #[serde(rename = "stop.signal")]
    stop_signal: Option<String>,
    /// Time between that signal and the kill
    #[arg(long, value_name = "DURATION")]
    #[serde(rename = "stop.grace")]
    stop_grace: Option<String>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(next_help_heading = "Containers and placement")]
struct Container {
    /// Replaces the entrypoint of the image
    #[arg(long, value_name = "'CMD ARGS'")]
    entrypoint: Option<String>,
    /// Run a small init process in front of the program, which ends what it leaves behind
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<String>,
    /// When to pull the image: `always`, `missing` or `never`
    #[arg(long, value_name = "WHEN")]
    pull: Option<String>,
    /// User name for the registry
    #[arg(long, value_name = "USER", requires = "password_stdin")]
    #[serde(rename = "credentials.username")]
    username: Option<String>,
    /// Read the password for the registry from stdin
    #[arg(long)]
    #[serde(skip)]
    password_stdin: bool,
    /// Volume or path to mount; added to those that it has
    #[arg(long = "volume", short, value_name = "SRC:DST[:ro]")]
    volumes: Vec<String>,
    /// Its user, by name or number. For a program also `own`, a user for it alone [default: that of the image; for
    /// a program the owner of --cwd, or else `own`]
    #[arg(long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Host name of the container
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Do not let it change the files of its image
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<String>,
    /// Give it all capabilities and all devices of its node
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    privileged: Option<String>,
    /// Let it mount Docker's socket or the data directory of its node, and so control the whole cluster
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    host_access: Option<String>,
    /// Linux capability that it gets, such as NET_ADMIN
    #[arg(long, value_name = "NAME")]
    cap_add: Vec<String>,
    /// Linux capability that it loses, or ALL
    #[arg(long, value_name = "NAME")]
    cap_drop: Vec<String>,
    /// Security option of Docker, such as no-new-privileges
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Limit of a resource, such as nofile=4096:8192
    #[arg(long = "ulimit", value_name = "NAME=SOFT[:HARD]", value_parser = cli::pair)]
    ulimits: Vec<(String, String)>,
    /// Kernel parameter of the container
    #[arg(long = "sysctl", value_name = "NAME=VALUE", value_parser = cli::pair)]
    sysctls: Vec<(String, String)>,
    /// Size of /dev/shm, such as 256MiB
    #[arg(long, value_name = "SIZE")]
    shm_size: Option<String>,
    /// Maximum number of processes and threads
    #[arg(long, value_name = "N")]
    pids_limit: Option<u32>,
    /// Line for its hosts file
    #[arg(long = "add-host", value_name = "NAME:ADDRESS")]
    extra_hosts: Vec<String>,
    /// Device of the node that it gets
    #[arg(long = "device", value_name = "PATH[:PATH][:rwm]")]
    devices: Vec<String>,
    /// Container network
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// Log driver of the container runtime
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "log.driver")]
    log_driver: Option<String>,
    /// Option of the log driver
    #[arg(long = "log-opt", value_name = "NAME=VALUE", value_parser = cli::pair)]
    #[serde(rename = "log.options")]
    log_options: Vec<(String, String)>,
    /// Label; added to those that it has
    #[arg(long = "label", short, value_name = "NAME=VALUE", value_parser = cli::pair)]
    labels: Vec<(String, String)>,
    /// Label that a node must have, or must not have: zone=a or disk!=hdd; replaces the one for the
    /// same label
    #[arg(long = "constraint", value_name = "CONDITION")]
    constraints: Vec<String>,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let (name, dry_run, expect) = (args.name.clone(), args.put.dry_run, args.put.expect());
    let (wait, forgets) = (args.wait.then_some(args.time), args.forget_files);
    let file = args.put.document()?;
    let document = document(args, file)?;
    if document.is_empty() {
        return Err(Failure::usage("an image or a command is required").hint(
            "use --image IMAGE, --command 'CMD ARGS' or -f FILE; `maelctl comp put --help` has \
             examples",
        ));
    }
    let (kind, document) = (Kind::Component, document.into_value());
    let is_default = document.get("kind").is_none_or(Value::is_null);
    let client = &context.client;
    let put = || client.put(kind, &name, &document, &expect, dry_run);
    let answer = in_turn(put, context).await?;
    if forgets && answer.is_ok() {
        forget_files(&name, context).await?;
    }
    finish(&name, answer, dry_run, wait, context).await?;
    if wait.is_some() && is_default && !dry_run {
        let current = context.client.component(&name).await?;
        if current
            .definition
            .get("kind")
            .is_some_and(|kind| kind == "worker")
        {
            context.say(&format!(
                "note: component {name} listens on no port, so it is a worker and gets no events; \
                 with kind: worker in its definition it is ready sooner"
            ));
        }
    }
    Ok(())
}

async fn forget_files(name: &str, context: &Context) -> Result<(), Failure> {
    for node in context.client.forget_files(name).await?.items {
        context.say(&format!(
            "note: node {node} did not answer; it keeps the old files for a day at most"
        ));
    }
    Ok(())
}

/// `maelctl comp set`: changes the given values and keeps the others.
pub(crate) async fn set(args: Args, context: &Context) -> Result<(), Failure> {
    let (name, dry_run, mut expect) = (args.name.clone(), args.put.dry_run, args.put.expect());
    let (wait, forgets) = (args.wait.then_some(args.time), args.forget_files);
    let mut changes = args.put.document()?;
    let lists = args.lists();
    if !lists.is_empty() {
        let current = context.client.component(&name).await?;
        changes.keep_lists(&current.definition, &lists);
        if expect == Expect::Any {
            expect = Expect::Version(current.version);
        }
    }
    let changes = document(args, changes)?;
    if forgets {
        forget_files(&name, context).await?;
    }
    if changes.is_empty() && forgets {
        return Ok(());
    }
    if changes.is_empty() {
        return Err(Failure::usage("there is nothing to change")
            .hint("give the new values as flags; `maelctl comp set --help` has examples"));
    }
    let changes = changes.into_value();
    let query = PutQuery {
        dry_run,
        ..PutQuery::default()
    };
    change(&name, &changes, &expect, &query, wait, context).await
}

/// Changes values of a component. With `wait`, waits for the end of the rollout.
pub(crate) async fn change(
    name: &str,
    changes: &Value,
    expect: &Expect,
    query: &PutQuery,
    wait: Option<WaitOptions>,
    context: &Context,
) -> Result<(), Failure> {
    let change = || context.client.change(name, changes, expect, query);
    let answer = in_turn(change, context).await?;
    finish(name, answer, query.dry_run, wait, context).await
}

/// The pause before a node is asked again whether another deploy has ended.
const TURN_PAUSE: Duration = Duration::from_secs(1);

/// Sends a change, and sends it again for as long as another deploy of the component has to end first.
async fn in_turn<F>(change: impl Fn() -> F, context: &Context) -> Result<F::Output, Failure>
where
    F: Future<Output = Result<PutAnswer, ClientError>>,
{
    let mut told = String::new();
    let answer = async {
        loop {
            match patiently(change(), context).await {
                Err(ClientError::Refused(error)) if error.code == Code::Busy => {
                    if error.message != told {
                        context.say(&format!("waiting: {}", error.message));
                        told = error.message;
                    }
                }
                answer => return answer,
            }
            tokio::time::sleep(TURN_PAUSE).await;
        }
    };
    let at_once =
        "no job was running for this change; `maelctl comp show` says whether it was made";
    interrupt::attended(answer, at_once, context).await
}

/// How long a change usually takes at most.
const USUAL_TIME: Duration = Duration::from_secs(2);

/// Waits for the answer of a node, and says why if it takes long.
async fn patiently<T>(answer: impl Future<Output = T>, context: &Context) -> T {
    let mut answer = std::pin::pin!(answer);
    tokio::select! {
        answer = &mut answer => return answer,
        () = tokio::time::sleep(USUAL_TIME) => {}
    }
    context.say(
        "still waiting: the node asks the registry for the image, or runs the job in `before`",
    );
    answer.await
}

async fn finish(
    name: &str,
    answer: Result<PutAnswer, ClientError>,
    dry_run: bool,
    wait: Option<WaitOptions>,
    context: &Context,
) -> Result<(), Failure> {
    let Some(time) = wait else {
        return context.put("component", answer, dry_run);
    };
    // Scripts get a single document: the result of the rollout.
    match context.format {
        Format::Table | Format::Wide | Format::Name => context.put("component", answer, dry_run)?,
        Format::Json | Format::Yaml => drop(answer?),
    }
    rollout::wait(name, time, context).await
}

impl Args {
    /// The lists of the definition for which there are flags.
    fn lists(&self) -> Vec<&'static str> {
        let lists = [
            ("cfg", self.what.cfg.len()),
            ("uses", self.what.uses.len()),
            ("expose", self.what.expose.len()),
            ("volumes", self.container.volumes.len()),
            ("constraints", self.container.constraints.len()),
        ];
        let given = lists.into_iter().filter(|(_, flags)| *flags > 0);
        given.map(|(name, _)| name).collect()
    }
}

/// Changes a document as the flags say.
fn document(args: Args, mut doc: Document) -> Result<Document, Failure> {
    doc.set_all("", &args.what);
    doc.set_all("", &args.scale);
    doc.set_all("", &args.life);
    doc.set_all("", &args.container);
    if args.container.password_stdin {
        if args.put.reads_stdin() {
            return Err(
                Failure::usage("--password-stdin and `-f -` cannot both read stdin")
                    .hint("write the definition to a file"),
            );
        }
        doc.set("credentials.password", password()?);
    }
    Ok(doc)
}

fn password() -> Result<String, Failure> {
    let mut text = String::new();
    let read = std::io::stdin()
        .lock()
        .take(PASSWORD_MAX)
        .read_to_string(&mut text);
    read.map_err(|error| {
        Failure::new(
            Exit::Failure,
            format!("cannot read the password from stdin: {error}"),
        )
    })?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Failure::usage("there is no password on stdin")
            .hint("try: echo \"$PASSWORD\" | maelctl comp put ..."));
    }
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use maelstrom::base::id::ComponentName;
    use maelstrom::model::Component;
    use serde_json::json;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn every_flag_ends_in_a_field_that_a_component_has() {
        let line = "put api --image nginx:1 --kind service --command x --port 80 --env A=1 --cfg B --min 1 --max 1 --per-node 2 \
                    --singleton strict --concurrency 10 --concurrency-target 8 --connections 9 --affinity cookie --memory 64MiB --memory-limit 128MiB --cpu 0.5 --queue 5 \
                    --max-body 1MiB --access-log json --buffer off --idle 5m --freeze-after never --start-timeout 10s --request-timeout 20s \
                    --health-path /h --health-host a.example --health-header x-token=1 --health-interval 5s --health-timeout 1s --health-failures 3 --before m \
                    --restart stop-first --rollout-order series --rollback false --rollout-deadline 2m --rollout-trial 1m \
                    --stop-signal SIGINT --stop-grace 3s --entrypoint /bin/x --init --pull always \
                    --volume /a:/b:ro --network n --log-driver local --log-opt max-size=1m --label a=b --constraint zone=a \
                    --uses db,cache=redis --expose 9090 --protocol http --health-command true --cwd /app --port-variable false \
                    --global=false --user 1000 --hostname h --read-only --privileged --host-access --cap-add NET_ADMIN --cap-drop ALL \
                    --security-opt no-new-privileges --ulimit nofile=10:20 --sysctl a.b=1 --shm-size 1MiB --pids-limit 9 \
                    --add-host a:192.0.2.1 --device /dev/fuse";
        let args = Line::try_parse_from(line.split_whitespace())
            .expect("flags")
            .args;
        let doc = document(args, Document::default())
            .expect("a document")
            .into_value();
        let name: ComponentName = "api".parse().expect("a name");
        let component = Component::parse(&name, &doc).expect("a component");
        assert_eq!(
            component.to_doc()["stop"],
            json!({"signal": "SIGINT", "grace": "3s"})
        );
        let all = component.redacted();
        for (field, value) in all.as_object().expect("an object") {
            let parts = value.as_object().into_iter().flat_map(|parts| parts.keys());
            // The login comes from stdin, and the digest from the registry.
            let is_flag = !["credentials", "pinned"].contains(&field.as_str());
            assert!(doc.get(field).is_some() == is_flag, "{field}");
            for part in parts {
                assert!(
                    doc[field].get(part).is_some(),
                    "no flag sets {field}.{part}"
                );
            }
        }
    }

    #[test]
    fn a_function_has_flags_of_its_own() {
        let line = "put api --image orders:3 --kind function --handler app.handler --events 1.0 \
                    --event-timeout 5s --dead-letter keeper";
        let line = Line::try_parse_from(line.split_whitespace()).expect("flags");
        let doc = document(line.args, Document::default())
            .expect("a document")
            .into_value();
        let component = Component::parse(&"api".parse().expect("a name"), &doc);
        let written = component.expect("a component").to_doc();
        for field in ["handler", "events", "event_timeout", "dead_letter"] {
            assert_eq!(written[field], doc[field], "{field}");
        }
    }
}
