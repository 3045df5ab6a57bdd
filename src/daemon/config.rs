//! Daemon configuration. [`Config`] is the single source of truth: each field is a flag, an
//! environment variable and a file key, and its doc comment is the help text.
//!
//! Precedence is flag, variable, file, default. Errors name the flag, variable or key, its value
//! and the allowed values.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{ArgPredicate, PathBufValueParser, TypedValueParser as _, ValueParser};
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use ipnet::Ipv4Net;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize as _;

pub use maelstrom_admin::default_dir;
use maelstrom_admin::default_node_name;
use maelstrom_base::id::NodeName;
use maelstrom_io::telemetry::Format;
use maelstrom_model::constraint::is_word;
use maelstrom_model::node_option::NodeOption;
use maelstrom_model::text::Text;
use maelstrom_model::{ValueError, suggest, units};
use maelstrom_pki::certificates::CaId;
use maelstrom_proxy::TrustedProxies;
use maelstrom_transport::join::AnyToken;

/// The runtime that runs components.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RuntimeChoice {
    Docker,
    Process,
}

/// What happens to instances when the daemon stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnShutdown {
    /// Instances stop together with the daemon.
    Stop,
    /// Instances keep running, and the daemon adopts them when it restarts.
    Leave,
}

/// An address, or `none`. Aliased because clap treats a literal `Option` as a flag without a
/// default.
type AddressOrNone = Option<SocketAddr>;
type PortOrNone = Option<u16>;

/// Trusted root certificates. A type alias, because clap treats a literal `Vec` as a repeatable
/// flag.
type RootCertificates = Vec<CertificateDer<'static>>;

/// Configuration of the ACME certificate authority.
#[derive(Debug, Clone)]
pub(crate) struct AcmeConfig {
    pub id: CaId,
    /// ACME directory URL.
    pub directory: String,
    /// Trust roots for the directory URL. `None` uses the system roots.
    pub roots: Option<RootCertificates>,
    /// Port on which the CA validates HTTP-01 challenges.
    pub challenge_port: u16,
}

/// The node configuration.
#[derive(Debug, Clone, Args)]
pub struct Config {
    /// Data directory of this node [default: /var/lib/maelstrom for root, otherwise
    /// ~/.local/share/maelstrom]
    #[arg(long, env = "MAEL_DATA_DIR", value_name = "DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    // Docker and the instances have other working directories.
    #[arg(value_parser = PathBufValueParser::new().try_map(std::path::absolute))]
    pub data_dir: PathBuf,
    /// Listen address for HTTP ingress
    #[arg(long, env = "MAEL_HTTP", value_name = "ADDR")]
    #[arg(default_value = "[::]:8008", value_parser = address)]
    pub http: SocketAddr,
    /// Listen address for HTTPS ingress (port 443 if the flag has no value). Enabling HTTPS turns
    /// on automatic certificates and accepts the certificate authority's terms of service
    /// [default: disabled]
    #[arg(long, env = "MAEL_HTTPS", value_name = "ADDR")]
    #[arg(num_args = 0..=1, default_missing_value = "[::]:443", value_parser = address)]
    pub https: Option<SocketAddr>,
    /// Port for HTTP-to-HTTPS redirects and ACME challenges when HTTPS is enabled, or `none`
    #[arg(long, env = "MAEL_REDIRECT_PORT", value_name = "PORT")]
    #[arg(default_value = "80", value_parser = port_or_none)]
    redirect_port: PortOrNone,
    /// ACME directory URL of the certificate authority, or `none` to use only uploaded certificates
    #[arg(long, env = "MAEL_ACME_CA", value_name = "URL")]
    #[arg(default_value = "https://acme-v02.api.letsencrypt.org/directory", value_parser = directory)]
    acme_ca: String,
    /// PEM file with the root certificate of a private ACME server [default: the system trust
    /// store]
    #[arg(long, env = "MAEL_ACME_ROOT", value_name = "FILE")]
    #[arg(value_parser = read_roots)]
    acme_root: Option<RootCertificates>,
    /// TCP listen address of the admin API. If the admin API listens on a non-loopback address,
    /// clients must use TLS and an API token. If the admin API listens on a loopback address, local
    /// clients that run as root or as the daemon's user need no token
    #[arg(long, env = "MAEL_API", value_name = "ADDR")]
    #[arg(default_value = "none", value_parser = address_or_none)]
    pub api: AddressOrNone,
    /// Unix socket of the admin API [default: maelstrom.sock in the data directory]
    #[arg(long, env = "MAEL_SOCKET", value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Group that can access the admin socket. Members of this group can run arbitrary commands on
    /// the cluster [default: owner only]
    #[arg(long, env = "MAEL_SOCKET_GROUP", value_name = "GROUP")]
    #[arg(value_parser = group)]
    pub socket_group: Option<u32>,
    /// Listen address for the Lambda-compatible Invoke API. The endpoint is unauthenticated, so
    /// anyone who can reach it can invoke functions [default: disabled]
    #[arg(long, env = "MAEL_LAMBDA_API", value_name = "ADDR")]
    #[arg(value_parser = address)]
    pub lambda_api: Option<SocketAddr>,
    /// Listen address for Prometheus metrics. The endpoint is unauthenticated and exposes component
    /// names [default: disabled]
    #[arg(long, env = "MAEL_METRICS", value_name = "ADDR")]
    #[arg(value_parser = address)]
    pub metrics: Option<SocketAddr>,
    /// Reverse proxies whose `X-Forwarded-*` headers are trusted: CIDR ranges, IP addresses,
    /// `loopback`, `private` or `none`
    #[arg(long, env = "MAEL_TRUSTED_PROXIES", value_name = "CIDR")]
    #[arg(default_value = "loopback", action = ArgAction::Append)]
    pub trusted_proxies: TrustedProxies,
    /// Accept the PROXY protocol (version 1 or 2) from trusted proxies
    #[arg(long, env = "MAEL_PROXY_PROTOCOL", value_name = "BOOL")]
    #[arg(default_value = "false", default_missing_value = "true", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true)]
    pub proxy_protocol: bool,
    /// UDP listen address for node-to-node traffic
    #[arg(long, env = "MAEL_PEER", value_name = "ADDR")]
    #[arg(default_value = "[::]:8374", value_parser = address)]
    pub peer: SocketAddr,
    /// Address that other nodes use to reach this node. Set this option if the node is behind NAT
    /// or has several networks [default: detected automatically]
    #[arg(long, env = "MAEL_ADVERTISE", value_name = "HOST:PORT")]
    #[arg(value_parser = host_port)]
    pub advertise: Option<String>,
    /// Address of an existing cluster node to join (repeatable)
    #[arg(long, env = "MAEL_JOIN", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ',', value_parser = host_port)]
    pub join: Vec<String>,
    /// Join token from `maelstromd token`. Prefer MAEL_JOIN_TOKEN or --token-file, because other
    /// local users can see command-line arguments
    #[arg(long, env = "MAEL_JOIN_TOKEN", value_name = "TOKEN")]
    #[arg(hide_env_values = true)]
    token: Option<AnyToken>,
    /// File that contains the join token
    // The token file is ignored if `token` is set.
    #[arg(long, env = "MAEL_TOKEN_FILE", value_name = "FILE")]
    #[arg(default_value_if("token", ArgPredicate::IsPresent, None), value_parser = read_token)]
    token_file: Option<AnyToken>,
    /// If the data directory was cloned from another node, join with a new node ID instead of
    /// refusing to start
    #[arg(long, env = "MAEL_NEW_ID", value_name = "BOOL")]
    #[arg(default_value = "false", default_missing_value = "true", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true)]
    pub new_id: bool,
    /// Start the node in isolation to inspect its data, with peer connections, schedules and queues
    /// disabled. Changes made to the cluster state while the node is isolated are discarded when
    /// the daemon next starts
    #[arg(long, env = "MAEL_ISOLATED", value_name = "BOOL")]
    #[arg(default_value = "false", default_missing_value = "true", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true)]
    pub isolated: bool,
    /// Name of this node [default: the hostname]
    #[arg(long, env = "MAEL_NAME")]
    #[arg(default_value = default_node_name(&host_name()), hide_default_value = true)]
    pub name: NodeName,
    /// Runtime for components: `docker` runs containers. `process` is for development and tests: it
    /// runs host processes as the daemon's user, without isolation or resource limits
    #[arg(long, env = "MAEL_RUNTIME")]
    #[arg(default_value = "docker")]
    pub runtime: RuntimeChoice,
    /// Address of the Docker daemon [default: `$DOCKER_HOST`, otherwise the standard socket]
    #[arg(long, env = docker_variable(), value_name = "HOST")]
    pub docker_host: Option<String>,
    /// Private IPv4 range from which each Docker network of a project gets a /24 subnet [default:
    /// Docker's `default-address-pools`, otherwise 172.17 to 172.31]
    #[arg(long, env = "MAEL_SUBNET_POOL", value_name = "CIDR")]
    #[arg(value_parser = subnet_pool)]
    pub subnet_pool: Option<Ipv4Net>,
    /// Total memory that instances can reserve on this node. This is a budget for placement, and
    /// does not limit what instances use [default: 80% of system memory]
    #[arg(long, env = "MAEL_MEMORY", value_name = "SIZE")]
    #[arg(value_parser = memory)]
    pub memory: Option<u64>,
    /// Maximum number of parked containers, which shorten the cold starts of recently used
    /// components. They are also limited to 2% of the node's memory. Set to 0 to disable parking
    #[arg(long, env = "MAEL_PARKED_CONTAINERS", value_name = "COUNT")]
    #[arg(default_value = "100")]
    pub parked_containers: u16,
    /// Node label for placement constraints, such as zone=a (repeatable)
    #[arg(long = "label", env = "MAEL_LABELS", value_name = "KEY=VALUE")]
    #[arg(value_delimiter = ',', value_parser = label)]
    pub labels: Vec<(String, String)>,
    /// Whether to `stop` instances or `leave` them running when the daemon shuts down
    #[arg(long, env = "MAEL_ON_SHUTDOWN", value_name = "ACTION")]
    #[arg(default_value = "stop")]
    pub on_shutdown: OnShutdown,
    /// Time allowed for in-flight requests to finish during shutdown
    #[arg(long, env = "MAEL_DRAIN_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "30s", value_parser = units::parse_duration)]
    pub drain_timeout: Duration,
    /// Retention period for component logs and cluster events (at least 1m)
    #[arg(long, env = "MAEL_LOG_RETENTION", value_name = "DURATION")]
    #[arg(default_value = "7d", value_parser = log_retention)]
    pub log_retention: Duration,
    /// Maximum size of each component's compressed logs on this node (at least 2MiB). The oldest
    /// lines are deleted first
    #[arg(long, env = "MAEL_LOG_MAX_SIZE", value_name = "SIZE")]
    #[arg(default_value = "64MiB", value_parser = log_max_size)]
    pub log_max_size: u64,
    /// Log format of the daemon: `text` or `json`
    #[arg(long, env = "MAEL_LOG_FORMAT", value_name = "FORMAT")]
    #[arg(default_value = "text")]
    pub log_format: Format,
    /// Log level of the daemon, with optional per-module overrides such as
    /// `warn,maelstrom_proxy=debug`
    #[arg(long, env = "MAEL_LOG", value_name = "FILTER")]
    #[arg(default_value = "info")]
    pub log: String,
    /// Set by the demo; see [`maelstrom_runtime::docker::DockerRuntime::into_guest`].
    #[arg(skip)]
    pub guest_image_list: Option<PathBuf>,
}

impl Config {
    /// The unix socket of the admin API.
    pub(crate) fn socket(&self) -> PathBuf {
        let default = || self.data_dir.join("maelstrom.sock");
        self.socket.clone().unwrap_or_else(default)
    }

    /// The address for redirects to https. If its port is that of `http`, one socket serves both.
    pub(crate) fn redirect(&self) -> Option<SocketAddr> {
        Some((self.https?.ip(), self.redirect_port?).into())
    }

    /// The ports of the node's own listeners.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> {
        let optional = [
            self.https,
            self.redirect(),
            self.api,
            self.lambda_api,
            self.metrics,
        ];
        optional
            .into_iter()
            .flatten()
            .chain([self.http, self.peer])
            .map(|address| address.port())
    }

    /// Returns the ACME configuration, or `None` if ACME is disabled on this node.
    pub(crate) fn acme(&self) -> Option<AcmeConfig> {
        (self.https.is_some() && self.acme_ca != "none" && !self.isolated).then(|| AcmeConfig {
            id: CaId::of(&self.acme_ca),
            directory: self.acme_ca.clone(),
            roots: self.acme_root.clone(),
            challenge_port: self.redirect_port.unwrap_or(80),
        })
    }

    /// Derives the configuration for an isolated node that uses `data_dir`.
    #[must_use]
    pub(crate) fn into_isolated(self, data_dir: PathBuf) -> Self {
        Self {
            socket: Some(self.socket()),
            data_dir,
            peer: (std::net::Ipv4Addr::LOCALHOST, 0).into(),
            advertise: None,
            join: Vec::new(),
            token: None,
            token_file: None,
            ..self
        }
    }

    /// The token of the cluster to join.
    pub(crate) fn token(&self) -> Option<&AnyToken> {
        self.token.as_ref().or(self.token_file.as_ref())
    }
}

/// Unparsed flags and environment variables of [`Config`]. They are parsed together with the file,
/// so that errors can name a value's origin.
#[derive(Debug)]
pub struct RawConfig(ArgMatches);

impl Args for RawConfig {
    fn augment_args(command: Command) -> Command {
        let settings = Config::augment_args(Command::default());
        let args = settings.get_arguments().cloned();
        command.args(args.map(|arg| arg.value_parser(ValueParser::string())))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for RawConfig {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        // Check the conflict manually, because clap's `conflicts_with` would also trigger on an
        // environment variable, even an empty one.
        let is_flag = |key| matches.value_source(key) == Some(ValueSource::CommandLine);
        if is_flag("token") && is_flag("token_file") {
            let problem = "--token cannot be used with --token-file";
            return Err(Error::raw(ErrorKind::ArgumentConflict, problem));
        }
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl RawConfig {
    /// Merges in the configuration file and parses all values.
    ///
    /// # Errors
    /// The file is unreadable or has an unknown key, or a value is invalid.
    pub fn resolve(&self, file: Option<&Path>) -> Result<Config, Error> {
        let file = file.unwrap_or_else(|| Path::new("/dev/null"));
        let settings = Config::augment_args(Command::default());
        let in_file = read_file(file, &settings)?;

        // Every value becomes the default of its flag, so that clap parses it.
        let command = settings.mut_args(|arg| {
            let key = arg.get_id().as_str();
            let text = match (self.0.value_source(key), in_file.get(key)) {
                (None | Some(ValueSource::DefaultValue), Some(value)) => value.to_string(),
                _ => {
                    let given = self.0.get_many::<String>(key).into_iter().flatten();
                    given.cloned().collect::<Vec<_>>().join(",")
                }
            };

            let mut parts = match arg.get_value_delimiter() {
                Some(comma) => text
                    .split(comma)
                    .map(|part| part.trim().to_owned())
                    .collect(),
                None => vec![text],
            };
            // An empty string unsets an option that has no default.
            let has_default = !arg.get_default_values().is_empty();
            parts.retain(|part| has_default || !part.is_empty());
            arg.env(None::<&str>).default_values(parts)
        });

        let matches = command.try_get_matches_from([""]);
        matches
            .and_then(|matches| Config::from_arg_matches(&matches))
            .map_err(|error| self.blame(error, file))
    }

    /// Rewrites a clap error to name the value's origin instead of the flag, and redacts secrets.
    fn blame(&self, mut error: Error, file: &Path) -> Error {
        let mut settings = Config::augment_args(Command::default());
        settings.build();
        let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        let mut args = settings.get_arguments();
        let Some(arg) = args.find(|arg| Some(arg.to_string()) == flag) else {
            return error;
        };

        let key = arg.get_id().as_str();
        let origin = match self.0.value_source(key) {
            Some(ValueSource::CommandLine) => arg.to_string(),
            Some(ValueSource::EnvVariable) => {
                arg.get_env().unwrap_or_default().display().to_string()
            }
            _ => format!("{key} in {}", file.display()),
        };
        error.insert(ContextKind::InvalidArg, ContextValue::String(origin));
        if arg.is_hide_env_values_set() {
            let hidden = ContextValue::String("(hidden)".to_owned());
            error.insert(ContextKind::InvalidValue, hidden);
        }
        error
    }
}

/// The keys and values of a TOML file.
fn read_file(path: &Path, settings: &Command) -> Result<BTreeMap<String, NodeOption>, Error> {
    let invalid = |problem: String| {
        let text = format!(
            "configuration file {}: {}\n",
            path.display(),
            problem.trim_end()
        );
        Error::raw(ErrorKind::Io, text)
    };

    let text = File::open(path)
        .and_then(Text::read)
        .map_err(|error| invalid(format!("cannot be read: {error}")))?;
    let file = parse_file(&text).map_err(invalid)?;

    let keys: Vec<&str> = settings
        .get_arguments()
        .map(|arg| arg.get_id().as_str())
        .collect();
    let Some(unknown) = file.keys().find(|key| !keys.contains(&key.as_str())) else {
        return Ok(file);
    };

    let near = suggest::nearest(unknown, keys.iter().copied());
    let hint = near.map(|near| format!("did you mean {near}? "));
    Err(invalid(format!(
        "unknown key `{unknown}`; {}allowed: {}",
        hint.unwrap_or_default(),
        keys.join(", ")
    )))
}

/// An error names its line but does not quote it, because it may have the token.
fn parse_file(text: &Text) -> Result<BTreeMap<String, NodeOption>, String> {
    let values: BTreeMap<String, toml::Spanned<toml::Value>> =
        toml::from_str(text).map_err(|error| {
            let line = text.line_at(error.span().unwrap_or_default().start);
            format!("line {line}: {}", error.message())
        })?;

    let mut options = BTreeMap::new();
    for (key, value) in values {
        let start = value.span().start;
        let invalid = |problem: &str| format!("line {}: {key}: {problem}", text.line_at(start));
        let option = NodeOption::deserialize(value.into_inner())
            .map_err(|error| invalid(error.message()))?;
        text.check(&option.to_string())
            .map_err(|error| invalid(&error.to_string()))?;
        options.insert(key, option);
    }
    Ok(options)
}

fn address(text: &str) -> Result<SocketAddr, ValueError> {
    let invalid = |_| {
        ValueError::new(
            "is not a valid address",
            "IP:PORT, such as 0.0.0.0:8008 or [::]:8008",
        )
    };
    text.parse().map_err(invalid)
}

fn port_or_none(text: &str) -> Result<PortOrNone, ValueError> {
    match text.parse() {
        Ok(port @ 1..) => Ok(Some(port)),
        _ if text == "none" => Ok(None),
        _ => Err(ValueError::new(
            "is not a valid port",
            "1 to 65535, or `none`",
        )),
    }
}

fn directory(text: &str) -> Result<String, ValueError> {
    let is_url = text.starts_with("https://") && text.parse::<http::Uri>().is_ok();
    let allowed = "an ACME directory URL such as https://acme-staging-v02.api.letsencrypt.org/directory, or `none`";
    if !is_url && text != "none" {
        return Err(ValueError::new("is not an https URL", allowed));
    }
    Ok(text.to_owned())
}

fn read_roots(path: &str) -> Result<RootCertificates, ValueError> {
    let invalid = |problem| ValueError::new(problem, "the path to a PEM certificate bundle");
    let roots = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<RootCertificates, _>>);
    match roots.map_err(|error| invalid(format!("cannot be read: {error}")))? {
        roots if roots.is_empty() => Err(invalid("contains no certificates".to_owned())),
        roots => Ok(roots),
    }
}

fn address_or_none(text: &str) -> Result<AddressOrNone, ValueError> {
    (text != "none").then(|| address(text)).transpose()
}

/// Checks an address whose host may be a name.
///
/// # Errors
/// It does not have the form `HOST:PORT`.
pub fn host_port(text: &str) -> Result<String, ValueError> {
    let is_valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        !host.is_empty()
            && !host.contains(char::is_whitespace)
            && (is_bracketed || !host.contains(':'))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    let allowed = "HOST:PORT, such as 10.0.0.5:8374, node2.lan:8374 or [fd00::5]:8374";
    if !is_valid {
        return Err(ValueError::new("is not a valid address", allowed));
    }
    Ok(text.to_owned())
}

fn subnet_pool(text: &str) -> Result<Ipv4Net, ValueError> {
    // Bridges are named after the 12 bits that precede the last byte.
    let pool = text
        .parse::<Ipv4Net>()
        .ok()
        .filter(|pool| (12..=24).contains(&pool.prefix_len()));
    let allowed = "an IPv4 range from /12 to /24, such as 10.200.0.0/16";
    pool.ok_or_else(|| ValueError::new("is not a valid subnet pool", allowed))
}

fn memory(text: &str) -> Result<u64, ValueError> {
    // Reject values below 1 MiB, which suggest a missing unit.
    match units::parse_bytes(text)? {
        bytes if bytes >= 1 << 20 => Ok(bytes),
        _ => Err(ValueError::new(
            "is too small to run an instance",
            "the total memory for all instances, such as 4GiB",
        )),
    }
}

fn log_retention(text: &str) -> Result<Duration, ValueError> {
    // Reject values below one minute, which suggest a missing unit.
    match units::parse_duration(text)? {
        age if age >= Duration::from_secs(60) => Ok(age),
        _ => Err(ValueError::new("is too short", "1m or more, such as 30d")),
    }
}

fn log_max_size(text: &str) -> Result<u64, ValueError> {
    // Require at least 2 MiB, because the newest, still uncompressed log lines alone take up to 1
    // MiB.
    match units::parse_bytes(text)? {
        bytes if bytes >= 2 << 20 => Ok(bytes),
        _ => Err(ValueError::new(
            "is too small",
            "2MiB or more, such as 1GiB",
        )),
    }
}

/// Parses `KEY=VALUE`.
///
/// # Errors
/// The input is malformed or contains invalid characters.
pub(crate) fn label(text: &str) -> Result<(String, String), ValueError> {
    let pair = text.split_once('=');
    let (key, value) = pair
        .filter(|(key, value)| is_word(key) && is_word(value))
        .ok_or_else(|| {
            let allowed = "KEY=VALUE using letters, digits and . _ / -, such as zone=a";
            ValueError::new("is not a valid label", allowed)
        })?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Resolves a group name or numeric ID to a GID.
fn group(text: &str) -> Result<u32, ValueError> {
    let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
    group_number(text, &groups).ok_or_else(|| {
        let allowed = "a group name from /etc/group, or a numeric GID";
        ValueError::new("does not exist", allowed)
    })
}

fn group_number(group: &str, groups: &str) -> Option<u32> {
    // Each line is NAME:PASSWORD:NUMBER:MEMBERS.
    let named = groups.lines().find_map(|line| {
        line.strip_prefix(group)?
            .strip_prefix(':')?
            .split(':')
            .nth(1)
    });
    named.unwrap_or(group).parse().ok()
}

/// Reads the join token from a file.
fn read_token(path: &str) -> Result<AnyToken, ValueError> {
    let invalid = |problem| {
        ValueError::new(
            problem,
            "a file containing the output of `maelstromd token`",
        )
    };
    let text = File::open(path)
        .and_then(Text::read)
        .map_err(|error| invalid(format!("cannot be read: {error}")))?;
    text.parse::<AnyToken>()
        .map_err(|error| invalid(error.to_string()))
}

/// Selects the variable for the Docker address: `MAEL_DOCKER_HOST`, falling back to the standard
/// `DOCKER_HOST`.
fn docker_variable() -> &'static str {
    let is_set = |name| std::env::var_os(name).is_some();
    if is_set("DOCKER_HOST") && !is_set("MAEL_DOCKER_HOST") {
        "DOCKER_HOST"
    } else {
        "MAEL_DOCKER_HOST"
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use maelstrom_transport::token::{Secret, Token};

    use super::*;

    /// Resolves a configuration from flags and file contents.
    fn resolve(flags: &[&str], file: impl AsRef<[u8]>) -> Result<Config, Error> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("m.toml");
        std::fs::write(&path, file)?;
        RawConfig::augment_args(Command::default().no_binary_name(true))
            .try_get_matches_from(flags)
            .and_then(|matches| RawConfig::from_arg_matches(&matches)?.resolve(Some(&path)))
    }

    fn assert_rejected(flags: &[&str], file: &str, parts: &[&str]) {
        let error = resolve(flags, file).expect_err("refused").to_string();
        for part in parts {
            assert!(error.contains(part), "{part:?} is not in {error}");
        }
    }

    #[test]
    fn flag_overrides_file_and_file_overrides_default() {
        let file = "http = '127.0.0.1:2'";
        for (flags, file, port) in [
            (&["--http=127.0.0.1:1"][..], file, 1),
            (&[], file, 2),
            (&[], "", 8008),
        ] {
            assert_eq!(resolve(flags, file).expect("valid").http.port(), port);
        }
    }

    #[test]
    fn invalid_value_error_names_origin_and_allowed_values() {
        assert_rejected(&["--http=8008"], "", &["--http", "'8008'", "IP:PORT"]);
        let parts = ["http in ", "m.toml", "'8008'", "IP:PORT"];
        assert_rejected(&[], "http = '8008'", &parts);
        assert_rejected(&[], "runtime = 'none'", &["runtime in ", "docker, process"]);
    }

    #[test]
    fn misspelt_file_key_is_rejected_with_a_suggestion() {
        let parts = ["m.toml", "data_dri", "did you mean data_dir?"];
        assert_rejected(&[], "http = '127.0.0.1:1'\ndata_dri = '/x'", &parts);
    }

    #[test]
    fn token_overrides_token_file_and_is_redacted_in_errors() {
        let token = Token {
            cluster: maelstrom_base::id::ClusterId(7),
            secret: Secret::generate().expect("random bytes"),
            seeds: Vec::new(),
        };
        let config = resolve(&["--token-file=/none"], format!("token = '{token}'"));
        assert_eq!(
            config.expect("valid").token(),
            Some(&AnyToken::Secret(token))
        );
        assert_rejected(&["--token=mael1-x"], "", &["'(hidden)' for '--token"]);
        let both = ["--token=a", "--token-file=b"];
        assert_rejected(&both, "", &["cannot be used with"]);
    }

    #[test]
    fn a_syntax_error_names_its_line_without_the_token() {
        for line in [
            "token = mael1-hush",
            "token = 'mael1-hush",
            "token: mael1-hush",
            "token = \"mael1-hush\" x",
            "token = {a = 'mael1-hush'}",
        ] {
            let file = format!("# The node.\n{line}\n");
            let error = resolve(&[], file).expect_err(line).to_string();
            assert!(error.contains("line 2: "), "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn the_file_is_read_in_the_encoding_that_an_editor_saved() {
        let units = "\u{feff}name = 'a'".encode_utf16();
        let utf16: Vec<_> = units.flat_map(u16::to_le_bytes).collect();
        for file in [&utf16[..], b"# f\xfcr\nname = 'a'"] {
            let options = parse_file(&Text::decode(file)).expect("valid");
            assert_eq!(options["name"].to_string(), "a");
        }

        let error = resolve(&[], b"\ndata_dir = '/f\xfcr'").expect_err("refused");
        let expected = "line 2: data_dir: the text is not valid UTF-8";
        assert!(error.to_string().contains(expected), "{error}");
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = read_file(Path::new("/dev/zero"), &Command::default()).expect_err("refused");
        assert!(error.to_string().contains("size limit"), "{error}");
    }

    #[test]
    fn lists_may_have_spaces_and_an_empty_value_unsets_a_setting() {
        let file = "join = 'a:1, b:2,'\nlabels = 'zone=a'\nmemory = '1GiB'";
        let config = resolve(&["--label=", "--memory="], file).expect("valid");
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert_eq!((config.labels, config.memory), (Vec::new(), None));
    }

    #[test]
    fn a_value_may_be_a_number_or_a_list() {
        let config = resolve(&[], "join = ['a:1', 'b:2']\nmemory = 1073741824").expect("valid");
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert_eq!(
            config.memory,
            resolve(&["--memory=1GiB"], "").expect("valid").memory
        );
        assert_rejected(&[], "labels = {zone = 'a'}", &["labels", "boolean or list"]);
    }

    #[test]
    fn admin_api_has_no_tcp_port_by_default() {
        assert_eq!(resolve(&[], "").expect("valid").api, None);
    }

    #[test]
    fn a_relative_data_directory_is_made_absolute() {
        let expected = std::env::current_dir().expect("a directory").join("data");
        for (flags, file) in [(&["--data-dir=data"][..], ""), (&[], "data_dir = 'data'")] {
            assert_eq!(resolve(flags, file).expect("valid").data_dir, expected);
        }
    }

    #[test]
    fn by_default_the_socket_is_in_the_data_directory_and_only_for_its_owner() {
        let config = resolve(&["--data-dir=/data"], "").expect("valid");
        assert_eq!(config.socket(), Path::new("/data/maelstrom.sock"));
        assert_eq!(config.socket_group, None);
        for (name, number) in [("root", 0), ("7", 7)] {
            let config = resolve(&["--socket-group", name], "").expect("valid");
            assert_eq!(config.socket_group, Some(number));
        }
        let parts = ["--socket-group", "/etc/group"];
        assert_rejected(&["--socket-group=no such group"], "", &parts);
    }

    #[test]
    fn a_group_is_found_by_its_whole_name() {
        let groups = "root:x:0:\nmaelstrom-old:x:7:a,b\nmaelstrom:x:994:\n";
        assert_eq!(group_number("maelstrom", groups), Some(994));
        assert_eq!(group_number("mael", groups), None);
    }

    #[test]
    fn the_default_name_is_derived_from_the_host_name_and_always_valid() {
        assert_eq!(default_node_name("My.Host\n"), "my-host");
        assert_eq!(default_node_name("..."), "node");
        assert!(
            default_node_name(&"x".repeat(200))
                .parse::<NodeName>()
                .is_ok()
        );
    }

    #[test]
    fn packaged_file_documents_every_option() {
        // Keys at their default are written as `#key = "value"`, explanations as `# text`.
        let packaged = include_str!("../../packaging/maelstrom.toml")
            .lines()
            .filter(|line| !line.starts_with("# "))
            .map(|line| line.trim_start_matches('#'))
            .collect::<Vec<_>>()
            .join("\n");
        let mut packaged: BTreeMap<String, String> = toml::from_str(&packaged).expect("valid");
        let mut settings = Config::augment_args(Command::default());
        settings.build();
        for arg in settings
            .get_arguments()
            .filter(|arg| arg.get_env().is_some())
        {
            let key = arg.get_id().as_str();
            let is_packaged = packaged.remove(key).is_some();
            assert!(is_packaged, "packaging/maelstrom.toml lacks {key}");
        }
        assert!(packaged.is_empty(), "unknown settings: {packaged:?}");
    }
}
