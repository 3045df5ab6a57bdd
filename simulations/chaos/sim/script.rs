//! Scenario scripts generated from a seed: configuration and timed actions.
//!
//! A script is plain data that can be stored, replayed and shrunk. Randomness during execution
//! never changes its steps.

use maelstrom_base::rng::Rng;
use maelstrom_model::component::Kind;
use serde::{Deserialize, Serialize};

/// A complete, replayable scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Script {
    /// Seeds all remaining randomness, such as packet delays and start times.
    pub seed: u64,
    pub hosts: usize,
    pub mix: ScenarioConfig,
    /// The scenario's steps, ordered by time.
    pub steps: Vec<Step>,
}

/// Environment and workload of a scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScenarioConfig {
    pub weather: NetworkProfile,
    /// Extra latency in milliseconds between two zones, which contain the odd- and even-numbered
    /// hosts. 0 means a single zone.
    pub zones_ms: u64,
    /// The maximum initial clock skew, in milliseconds.
    pub skew_ms: u64,
    /// Clock drift in microseconds per second.
    pub drift_us: u64,
    /// The age at which tombstones may be removed.
    pub keep_deletes_ms: u64,
    pub components: Vec<ComponentProfile>,
    pub schedules: Vec<ScheduleProfile>,
    /// One entry for each queue: whether it is a FIFO queue.
    pub queues: Vec<bool>,
    /// Hosts behind NAT, reachable only by hosts they have contacted first.
    #[serde(default)]
    pub behind_routers: Vec<usize>,
    /// The idle time of the project, if its components have a `sleep_tier`.
    #[serde(default)]
    pub sleep_after_s: u64,
}

/// The conditions of the network. Like `net::LinkConditions`, but serializable.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct NetworkProfile {
    /// Packet loss per mille; `twice` is the duplication rate.
    pub loss: u64,
    pub twice: u64,
    pub slowest_us: u64,
}

impl NetworkProfile {
    pub const CALM: Self = Self {
        loss: 0,
        twice: 0,
        slowest_us: 400,
    };
}

/// The settings of a component.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ComponentProfile {
    #[serde(default)]
    pub kind: Kind,
    pub min: u32,
    pub max: u32,
    pub slots: u32,
    pub memory_mib: u64,
    /// Whether the component is a strict singleton.
    pub strict: bool,
    /// Percentage of starts that fail.
    pub bad_starts: u64,
    /// The host to which the component is bound, which holds its data.
    #[serde(default)]
    pub home: Option<usize>,
    /// Whether the component is a direct service of the simulated project.
    #[serde(default)]
    pub direct: bool,
    /// Whether the component has revisions and automatic rollback.
    #[serde(default)]
    pub rolls_back: bool,
    /// Set if the component sleeps with the project. It depends on the members of all lower tiers.
    #[serde(default)]
    pub sleep_tier: Option<u8>,
    /// Additional time that an instance needs to become ready, until the faults are over.
    #[serde(default)]
    pub start_ms: u64,
}

/// A fault of the project's node, which is known only at run time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProjectFault {
    Power,
    Kill,
    Stop,
    Pause,
    Split,
    Drain,
}

/// Failure mode of a revision that never becomes ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StartupDefect {
    Exits,
    Hangs,
}

/// The settings of a schedule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScheduleProfile {
    pub every_s: u64,
    pub at_most_once: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub at_ms: u64,
    #[serde(flatten)]
    pub act: ScriptAction,
}

/// A fault or operation. Hosts, components and queues are indexed from 0.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "act", rename_all = "kebab-case")]
pub enum ScriptAction {
    /// The machine loses power, killing all its processes.
    Power {
        host: usize,
        back_ms: u64,
    },
    /// The machine loses power during its next disk write: before the write is durable, or after
    /// that but before it is acknowledged.
    Tear {
        host: usize,
        is_written: bool,
        back_ms: u64,
    },
    /// The daemon is killed. Its instances keep running and are adopted later.
    Kill {
        host: usize,
        back_ms: u64,
    },
    /// The daemon drains its requests and leaves gracefully.
    Stop {
        host: usize,
        back_ms: u64,
    },
    /// The process of the daemon is paused.
    Pause {
        host: usize,
        ms: u64,
    },
    /// Partitions these hosts from the rest. With `one_way`, only their inbound packets are
    /// dropped.
    Split {
        side: Vec<usize>,
        one_way: bool,
    },
    /// Cuts the link from one host to another, and the reverse with `both_ways`. Other links are
    /// unaffected.
    Link {
        from: usize,
        to: usize,
        both_ways: bool,
    },
    /// The host gets another address.
    Move {
        host: usize,
    },
    /// Partitions the other hosts into two halves, both of which can still reach `host`.
    Bridge {
        host: usize,
    },
    /// Packets from one host to another are delayed.
    Clog {
        from: usize,
        to: usize,
        ms: u64,
    },
    /// Datagrams with more bytes than this are lost. Streams are not affected.
    Mtu {
        bytes: usize,
    },
    Weather {
        air: NetworkProfile,
    },
    Heal,
    /// The wall clock jumps.
    Clock {
        host: usize,
        by_ms: i64,
    },
    /// The disk is temporarily full.
    Full {
        host: usize,
        ms: u64,
    },
    /// The machine loses power, and has half of its memory when it returns.
    Shrink {
        host: usize,
        back_ms: u64,
    },
    /// Disk writes temporarily block.
    Hang {
        host: usize,
        ms: u64,
    },
    /// The disk is replaced by an empty one, so the host becomes a new node.
    Wipe {
        host: usize,
    },
    /// The node is gone for good, shut down or lost. After `back_ms`, a new one joins from its host.
    Replace {
        host: usize,
        is_graceful: bool,
        back_ms: u64,
    },
    /// An operator removes one of the nodes that are gone for good, counted from the first to go.
    Remove {
        host: usize,
        nth: usize,
    },
    /// The disk is restored from a copy that is some seconds old.
    Rollback {
        host: usize,
    },
    /// The host takes another host's name, and its daemon restarts.
    Rename {
        host: usize,
        other: usize,
    },
    /// A copy of the data directory of another node is started on the host, beside its own daemon.
    Copy {
        host: usize,
        of: usize,
    },
    /// The host upgrades to the next release and sends row kinds unknown to the others.
    Upgrade {
        host: usize,
    },
    /// Puts a new version of a component.
    Put {
        host: usize,
        component: usize,
    },
    /// Deploys a revision that always fails to start.
    PutBroken {
        host: usize,
        component: usize,
        defect: StartupDefect,
    },
    /// Deploys a revision that starts but fails every request.
    PutErring {
        host: usize,
        component: usize,
    },
    /// Two hosts write the same component concurrently.
    Clash {
        host: usize,
        other: usize,
        component: usize,
    },
    Delete {
        host: usize,
        component: usize,
    },
    /// An operator stops a component until it is started again.
    Rest {
        host: usize,
        component: usize,
    },
    /// An operator starts a component that was stopped.
    Wake {
        host: usize,
        component: usize,
    },
    /// An operator terminates a component's current instances.
    End {
        host: usize,
        component: usize,
    },
    /// An operator moves a component's volume to a host. Copying takes `takes_ms`.
    MoveVolume {
        component: usize,
        to: usize,
        takes_ms: u64,
    },
    /// An operator restores a component's volume on a host. The download takes `takes_ms`.
    RestoreVolume {
        component: usize,
        to: usize,
        takes_ms: u64,
        is_forced: bool,
    },
    /// Writes or deletes an opaque row, to exercise the registry itself.
    Note {
        host: usize,
        key: usize,
        is_put: bool,
    },
    Drain {
        host: usize,
        of: usize,
    },
    Cordon {
        host: usize,
        of: usize,
    },
    Uncordon {
        host: usize,
        of: usize,
    },
    /// A burst of requests.
    Ask {
        host: usize,
        component: usize,
        count: usize,
        takes_ms: u64,
        once: bool,
    },
    /// Browsers, which keep cookies, use a service for a while through any host. Each pauses for up to
    /// `pause_ms` between its requests.
    Visit {
        component: usize,
        count: usize,
        stays_ms: u64,
        pause_ms: u64,
        has_websocket: bool,
        /// If set, the clients are service mesh callers on this host instead of browsers.
        #[serde(default)]
        caller: Option<usize>,
    },
    /// A monitor requests a path that is declared as a probe.
    Probe {
        host: usize,
        component: usize,
    },
    /// One member of the project calls another, on the node that `host` takes for the project's.
    Call {
        host: usize,
        component: usize,
        takes_ms: u64,
    },
    /// Like `Call`, but the caller keeps a connection open, and reopens it if it is closed.
    Connect {
        host: usize,
        component: usize,
        stays_ms: u64,
    },
    /// A fault hits the node that `host` takes for the project's. Those that end by themselves last
    /// for `ms`.
    HitProject {
        host: usize,
        fault: ProjectFault,
        ms: u64,
    },
    /// Messages are sent to a queue.
    Send {
        queue: usize,
        count: usize,
    },
    /// A temporary outage of the queue service.
    Outage {
        ms: u64,
    },
}

/// Start of fault injection. Membership has converged by then.
pub const FAULTS_START_MS: u64 = 6_000;

/// Fault-free period before operations that must succeed in a healthy cluster.
const QUIET_MS: u64 = 14_000;

/// Duration of a cluster-wide disk-full fault.
const DISK_FULL_MS: u64 = 90_000;

/// The mean time between two steps.
const MEAN_STEP_INTERVAL_MS: u64 = 450;

impl ScriptAction {
    /// Whether a healthy cluster tolerates this action without losing a cron run.
    pub fn is_harmless(&self) -> bool {
        matches!(
            self,
            Self::Kill { .. }
                | Self::Stop { .. }
                | Self::Rename { .. }
                | Self::Copy { .. }
                | Self::Ask { .. }
                | Self::Visit { .. }
                | Self::Probe { .. }
                | Self::Call { .. }
                | Self::Connect { .. }
                | Self::Send { .. }
                | Self::Note { .. }
        )
    }
}

impl Script {
    /// Generates a scenario from a seed, using swarm testing: each seed has its own fault kinds and
    /// weights. Uniform rates would hide bugs that need many faults of one kind.
    pub fn draw(seed: u64, hosts: (usize, usize)) -> Self {
        let mut root = Rng::from_seed(seed);
        let mut rng = root.child("mix");
        let hosts = hosts.0 + rng.below((hosts.1.max(hosts.0) - hosts.0) as u64 + 1) as usize;
        let mut config = ScenarioConfig::draw(&mut rng);

        let mut rng = root.child("steps");
        let (mut steps, end) = draw_faults_and_operations(&config, hosts, &mut rng);
        add_optional_features(&mut config, &mut steps, hosts, end, &mut root);

        steps.sort_by_key(|step| step.at_ms);
        Self {
            seed,
            hosts,
            mix: config,
            steps,
        }
    }

    /// Validates all host, component and queue indexes.
    ///
    /// # Errors
    /// The first step with an index out of range.
    pub fn check(&self) -> Result<(), String> {
        let components = self.mix.components.len() as u64;
        let queues = self.mix.queues.len() as u64;
        for (nth, step) in self.steps.iter().enumerate() {
            let doc = serde_json::to_value(step).map_err(|error| error.to_string())?;

            let is_within =
                |field: &str, count: u64| doc[field].as_u64().is_none_or(|index| index < count);
            let hosts = self.hosts as u64;
            let side = doc["side"].as_array().into_iter().flatten();
            let is_good = ["host", "other", "of", "from", "to"]
                .iter()
                .all(|field| is_within(field, hosts))
                && side
                    .filter_map(serde_json::Value::as_u64)
                    .all(|host| host < hosts)
                && is_within("component", components)
                && is_within("queue", queues);

            if !is_good {
                return Err(format!(
                    "step {nth} speaks of a host, component or queue that is not there: {doc}"
                ));
            }
        }
        Ok(())
    }
}

/// Generates the steps that every scenario has. Also returns the time at which the faults end.
fn draw_faults_and_operations(
    config: &ScenarioConfig,
    hosts: usize,
    rng: &mut Rng,
) -> (Vec<Step>, u64) {
    // A third of the fault kinds is left out, and the others have random weights.
    let weights: Vec<u64> = (0..FAULT_KIND_COUNT)
        .map(|_| rng.below(3) * (1 + rng.below(8)))
        .collect();

    let end = FAULTS_START_MS + 15_000 + rng.below(30_000);
    let mut at = FAULTS_START_MS;
    let mut steps = Vec::new();
    for component in 0..config.components.len() {
        steps.push(Step {
            at_ms: 1_500 + component as u64 * 40,
            act: ScriptAction::Put {
                host: component % hosts,
                component,
            },
        });
    }

    while at < end {
        let action = match rng.below(10) {
            // Operator and client activity continues regardless of faults.
            0..=6 => draw_operation(config, hosts, rng),
            _ => match pick(&weights, rng) {
                Some(SUSPEND_FAULT_KIND) => {
                    steps.extend(sleep(at, rng.below(hosts as u64) as usize));
                    None
                }
                Some(kind) => draw_fault(kind, config, hosts, rng),
                None => None,
            },
        };
        steps.extend(action.map(|action| Step {
            at_ms: at,
            act: action,
        }));
        at += rng.below(2 * MEAN_STEP_INTERVAL_MS);
    }

    // Combining a far-future clock with a disk restore is unsupported: peers would
    // treat the restored node's new writes as old.
    let is_ahead =
        |step: &Step| matches!(step.act, ScriptAction::Clock { by_ms, .. } if by_ms >= HOUR_MS);
    if steps.iter().any(is_ahead) {
        steps.retain(|step| !matches!(step.act, ScriptAction::Rollback { .. }));
    }
    (steps, end)
}

/// Adds the features that only some scenarios have, each drawn from a generator of its own.
fn add_optional_features(
    config: &mut ScenarioConfig,
    steps: &mut Vec<Step>,
    hosts: usize,
    end: u64,
    root: &mut Rng,
) {
    let mut rng = root.child("surroundings");
    if rng.below(3) == 0 {
        steps.extend(draw_gray_failures(hosts, end, &mut rng));
    }
    // Never put the first two hosts behind NAT: they are the seed nodes and must stay
    // reachable.
    if rng.below(4) == 0 {
        config.behind_routers = (2..hosts).filter(|_| rng.below(3) == 0).collect();
    }

    let mut rng = root.child("shortage");
    let is_short = rng.below(6) == 1;
    if is_short {
        steps.extend(draw_shortage(hosts, end, &mut rng));
    }

    let mut rng = root.child("orders");
    if rng.below(3) == 0 {
        steps.extend(draw_overrides(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("data");
    if rng.below(4) == 0 {
        steps.extend(draw_data(config, hosts, end, &mut rng));
        // Drop disk wipes from the script, because they would destroy the node-bound
        // component's volume.
        steps.retain(|step| !matches!(step.act, ScriptAction::Wipe { .. }));
    }

    let mut rng = root.child("quiet");
    let is_quiet = rng.below(4) == 0 && !is_short;
    if is_quiet {
        steps.extend(draw_quiet(hosts, end, &mut rng));
    }

    let mut rng = root.child("visits");
    if rng.below(3) == 0 {
        steps.extend(draw_visits(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("rollouts");
    if rng.below(5) == 0 {
        steps.extend(draw_rollouts(config, hosts, end, &mut rng));
        steps.extend(draw_bake(config.components.len() - 1, hosts, end, &mut rng));
    }

    let mut rng = root.child("calls");
    if rng.below(6) == 0 {
        steps.extend(draw_calls(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("moves");
    // Generate volume moves only if the script has no disk rollback: a rolled-back node would
    // mistake a stale volume copy for the latest.
    let is_rollback = |step: &Step| matches!(step.act, ScriptAction::Rollback { .. });
    if rng.below(3) > 0 && !steps.iter().any(is_rollback) {
        steps.extend(draw_moves(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("restores");
    if rng.below(3) > 0 && !steps.iter().any(is_rollback) {
        steps.extend(draw_restores(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("project");
    if rng.below(4) == 0 {
        steps.extend(draw_project(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("turnover");
    // A volume would be lost with its node, and hosts behind NAT need the seed nodes. The other
    // two kinds of scenario need a cluster that is left alone after the faults.
    let has_data = config
        .components
        .iter()
        .any(|profile| profile.home.is_some());
    let needs_nodes = has_data || !config.behind_routers.is_empty() || is_short || is_quiet;
    if rng.below(3) == 0 && !needs_nodes {
        // These nodes would vote again without being removed; see `draw_fault`.
        steps.retain(|step| !is_rollback(step) && !matches!(step.act, ScriptAction::Wipe { .. }));
        steps.extend(draw_turnover(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("sleep");
    if rng.below(4) == 0 {
        add_sleep(config, steps, hosts, end, &mut rng);
    }

    let mut rng = root.child("maintenance");
    let is_replaced = |step: &Step| matches!(step.act, ScriptAction::Replace { .. });
    if rng.below(4) == 0 && !is_short && !is_quiet && !steps.iter().any(is_replaced) {
        steps.extend(draw_maintenance(config, hosts, end, &mut rng));
    }

    let mut rng = root.child("split");
    let last = steps.iter().map(|step| step.at_ms).fold(end, u64::max);
    let has_project = config.components.iter().any(|it| it.direct);
    if rng.below(if has_project { 2 } else { 6 }) == 0 && !is_short {
        steps.retain(|step| !matches!(step.act, ScriptAction::Clock { .. }));
        steps.extend(draw_clean_split(hosts, last, &mut rng));
    }
}

/// Lets the cluster recover from the faults, and then splits it until the end of the scenario.
fn draw_clean_split(hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut add = |at_ms, act| steps.push(Step { at_ms, act });
    let air = NetworkProfile::CALM;
    add(end_ms, ScriptAction::Heal);
    add(end_ms, ScriptAction::Weather { air });
    for host in 0..hosts {
        add(end_ms + 10_000, ScriptAction::Uncordon { host, of: host });
    }

    let first = rng.below(hosts as u64) as usize;
    let count = 1 + rng.below(hosts as u64 / 2) as usize;
    let side = (first..first + count).map(|host| host % hosts).collect();
    let (at_ms, one_way) = (end_ms + 2 * QUIET_MS, false);
    add(at_ms, ScriptAction::Split { side, one_way });
    // A side that has lost many nodes moves nothing for a minute.
    add(at_ms + 20_000 + rng.below(60_000), ScriptAction::Heal);
    steps
}

/// Isolates and suspends a machine, which resumes with stale state long after the network has
/// healed.
fn sleep(at: u64, host: usize) -> [Step; 3] {
    let step = |after: u64, action: ScriptAction| Step {
        at_ms: at + after,
        act: action,
    };
    [
        step(
            0,
            ScriptAction::Split {
                side: vec![host],
                one_way: false,
            },
        ),
        step(6_000, ScriptAction::Pause { host, ms: 14_000 }),
        step(6_100, ScriptAction::Heal),
    ]
}

/// Adds a service that starts slowly. After the faults, it is drained, updated and scaled up while
/// it gets requests through all hosts.
fn draw_maintenance(
    config: &mut ScenarioConfig,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) -> Vec<Step> {
    let component = config.components.len();
    let min = rng.below(3) as u32;
    config.components.push(ComponentProfile {
        kind: Kind::Service,
        min,
        max: min.max(1) + rng.below(3) as u32,
        slots: 4,
        memory_mib: 16,
        strict: false,
        bad_starts: 0,
        home: None,
        direct: false,
        rolls_back: false,
        sleep_tier: None,
        start_ms: 3_000 + rng.below(5_000),
    });

    let mut steps = Vec::new();
    let mut add = |at_ms, act| steps.push(Step { at_ms, act });
    let air = NetworkProfile::CALM;
    add(end_ms, ScriptAction::Heal);
    add(end_ms, ScriptAction::Weather { air });
    add(2_000, ScriptAction::Put { host: 0, component });
    for host in 0..hosts {
        add(end_ms + 2_000, ScriptAction::Uncordon { host, of: host });
    }

    let mut at_ms = end_ms + QUIET_MS / 2;
    let until_ms = at_ms + 2 * QUIET_MS;
    while at_ms < until_ms {
        let [host, of] = [(); 2].map(|()| rng.below(hosts as u64) as usize);
        let ask = |count, takes_ms| ScriptAction::Ask {
            host,
            component,
            count,
            takes_ms,
            once: false,
        };
        let action = match rng.below(24) {
            0..=2 => {
                add(at_ms + 8_000, ScriptAction::Uncordon { host, of });
                ScriptAction::Drain { host, of }
            }
            3 => ScriptAction::Put { host, component },
            4 => ScriptAction::PutBroken {
                host,
                component,
                defect: StartupDefect::Hangs,
            },
            5 | 6 => ask(12, 400),
            _ => ask(1, 20),
        };
        add(at_ms, action);

        // The longer pauses let instances freeze.
        let longest = [600, 600, 600, 4_000][rng.below(4) as usize];
        at_ms += rng.below(longest);
    }

    // The final checks need a version that starts, even if one host still fails to write it.
    for host in 0..2 {
        let at_ms = until_ms + host as u64 * 1_000;
        add(at_ms, ScriptAction::Put { host, component });
    }
    steps
}

impl ScenarioConfig {
    fn draw(rng: &mut Rng) -> Self {
        let weather = match rng.below(3) {
            0 => NetworkProfile::CALM,
            _ => NetworkProfile {
                loss: rng.below(150),
                twice: rng.below(100),
                slowest_us: 400 + rng.below(20_000),
            },
        };

        let profile = |rng: &mut Rng| {
            let kind = [Kind::Service, Kind::Service, Kind::Job, Kind::Function];
            let kind = kind[rng.below(4) as usize];
            let is_job = kind == Kind::Job;
            let strict = rng.below(5) == 0 && kind == Kind::Service;
            let min = if rng.below(3) == 0 && !is_job {
                1 + rng.below(2) as u32
            } else {
                0
            };
            ComponentProfile {
                kind,
                min: if strict { min.min(1) } else { min },
                max: if strict {
                    1
                } else {
                    min.max(1 + rng.below(8) as u32)
                },
                slots: match kind {
                    Kind::Service => 1 + rng.below(10) as u32,
                    Kind::Job | Kind::Function | Kind::Worker => 1,
                },
                memory_mib: [16, 64, 128][rng.below(3) as usize],
                strict,
                bad_starts: rng.below(2) * rng.below(20),
                home: None,
                direct: false,
                rolls_back: false,
                sleep_tier: None,
                start_ms: 0,
            }
        };

        let mut components: Vec<ComponentProfile> =
            (0..1 + rng.below(4)).map(|_| profile(rng)).collect();
        // Raise the instance limit if the first component is a job: it serves all event sources and
        // needs a new instance for each event.
        if components[0].kind == Kind::Job {
            components[0].max = 8;
        }

        let plan = |rng: &mut Rng| ScheduleProfile {
            every_s: 1 + rng.below(4),
            at_most_once: rng.below(2) == 0,
        };
        let schedules = (0..rng.below(3)).map(|_| plan(rng)).collect();
        let queues = (0..rng.below(3)).map(|_| rng.below(2) == 0).collect();

        Self {
            weather,
            zones_ms: rng.below(3) * rng.below(15),
            skew_ms: rng.below(300),
            drift_us: rng.below(100),
            keep_deletes_ms: [500, 5_000, 3_600_000][rng.below(3) as usize],
            components,
            schedules,
            queues,
            behind_routers: Vec::new(),
            sleep_after_s: 0,
        }
    }
}

/// Number of fault kinds for [`draw_fault`].
const FAULT_KIND_COUNT: u64 = 19;

/// Index of the fault kind that isolates and suspends a machine. It expands to several steps; see
/// [`sleep`].
const SUSPEND_FAULT_KIND: u64 = 18;

fn pick(weights: &[u64], rng: &mut Rng) -> Option<u64> {
    let mut at = rng.below(weights.iter().sum());
    weights
        .iter()
        .position(|weight| {
            let is_it = at < *weight;
            at = at.saturating_sub(*weight);
            is_it
        })
        .map(|kind| kind as u64)
}

pub const HOUR_MS: i64 = 3_600_000;

fn draw_fault(
    kind: u64,
    config: &ScenarioConfig,
    hosts: usize,
    rng: &mut Rng,
) -> Option<ScriptAction> {
    let host = rng.below(hosts as u64) as usize;
    let other = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
    let back_ms = 50 + rng.below(2) * rng.below(12_000) + rng.below(1_500);

    // Losing a disk loses its grants and votes (see docs/concepts/guarantees.md), so scenarios
    // that depend on them never lose disks.
    let keeps_grants = config.schedules.iter().any(|plan| plan.at_most_once)
        || config.components.iter().any(|profile| profile.strict);

    Some(match kind {
        0 => ScriptAction::Power { host, back_ms },
        1 => ScriptAction::Tear {
            host,
            is_written: rng.below(2) == 0,
            back_ms,
        },
        2 => ScriptAction::Kill { host, back_ms },
        3 => ScriptAction::Stop { host, back_ms },
        4 => ScriptAction::Pause {
            host,
            ms: 100 + rng.below(8_000),
        },
        5 | 6 => {
            let side: Vec<usize> = (0..hosts).filter(|_| rng.below(2) == 0).collect();
            ScriptAction::Split {
                side,
                one_way: kind == 6,
            }
        }
        7 => ScriptAction::Split {
            side: vec![host],
            one_way: rng.below(3) == 0,
        },
        8 => ScriptAction::Bridge { host },
        9 => ScriptAction::Clog {
            from: host,
            to: other,
            ms: rng.below(4_000),
        },
        10 => ScriptAction::Mtu {
            bytes: 100 + rng.below(1_000) as usize,
        },
        11 => ScriptAction::Weather {
            air: NetworkProfile {
                loss: rng.below(250),
                twice: rng.below(200),
                slowest_us: 400 + rng.below(40_000),
            },
        },
        12 | 13 => ScriptAction::Heal,
        // Occasionally jump the clock up to 30 days ahead: a machine may boot with any date until
        // NTP corrects it.
        14 if rng.below(4) == 0 => ScriptAction::Clock {
            host,
            by_ms: HOUR_MS * (1 + rng.below(720) as i64),
        },
        14 => ScriptAction::Clock {
            host,
            by_ms: rng.below(10_000) as i64 - 5_000,
        },
        15 => ScriptAction::Full {
            host,
            ms: rng.below(6_000),
        },
        16 if !keeps_grants && rng.below(3) == 0 => ScriptAction::Wipe { host },
        16 if !keeps_grants => ScriptAction::Rollback { host },
        17 => ScriptAction::Upgrade { host },
        _ => return None,
    })
}

/// Generates gray failures that the cluster should tolerate transparently: cut links, address
/// changes and hung disks.
fn draw_gray_failures(hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let kind = rng.below(4);
    let draw = |rng: &mut Rng| {
        let host = rng.below(hosts as u64) as usize;
        let other = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
        let action = match if kind == 3 { rng.below(3) } else { kind } {
            0 => ScriptAction::Link {
                from: host,
                to: other,
                both_ways: rng.below(2) == 0,
            },
            1 => ScriptAction::Move { host },
            _ => ScriptAction::Hang {
                host,
                ms: rng.below(20_000),
            },
        };
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        Step { at_ms, act: action }
    };
    (0..1 + rng.below(4)).map(|_| draw(rng)).collect()
}

/// Generates operator overrides: stop, start and terminate.
fn draw_overrides(config: &ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let draw = |rng: &mut Rng| {
        let host = rng.below(hosts as u64) as usize;
        let component = rng.below(config.components.len() as u64) as usize;
        let action = match rng.below(5) {
            0 | 1 => ScriptAction::Rest { host, component },
            2 => ScriptAction::End { host, component },
            _ => ScriptAction::Wake { host, component },
        };
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        Step { at_ms, act: action }
    };
    (0..2 + rng.below(6)).map(|_| draw(rng)).collect()
}

/// Adds the direct services of a project, and updates of them.
fn draw_project(
    config: &mut ScenarioConfig,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..2 + rng.below(2) {
        let component = config.components.len();
        config.components.push(ComponentProfile {
            kind: Kind::Service,
            min: 1,
            max: 1,
            slots: 10,
            memory_mib: 16,
            strict: false,
            bad_starts: 0,
            home: None,
            direct: true,
            rolls_back: false,
            sleep_tier: None,
            start_ms: 0,
        });

        let later = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        for at_ms in [FAULTS_START_MS - 1_000, later] {
            let host = rng.below(hosts as u64) as usize;
            let act = ScriptAction::Put { host, component };
            steps.push(Step { at_ms, act });
        }
    }
    steps
}

/// Makes the project sleep. Its direct services, and often the node-bound component and the one
/// that consumes the queues, become members beside some new ones.
fn add_sleep(
    config: &mut ScenarioConfig,
    steps: &mut Vec<Step>,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) {
    config.sleep_after_s = 1 + rng.below(4);

    let loses_disk = |step: &Step| {
        matches!(
            step.act,
            ScriptAction::Wipe { .. }
                | ScriptAction::Replace { .. }
                | ScriptAction::Rollback { .. }
        )
    };
    let has_data = config.components.iter().any(|it| it.home.is_some());
    if rng.below(3) == 0 && !has_data && !steps.iter().any(loses_disk) {
        steps.extend(draw_data(config, hosts, end_ms, rng));
        steps.extend(draw_moves(config, hosts, end_ms, rng));
    }

    // A schedule would keep the project awake for good.
    let has_schedules = !config.schedules.is_empty();
    for (index, profile) in config.components.iter_mut().enumerate() {
        let is_consumer = index == 0 && !has_schedules && profile.memory_mib < 128;
        if profile.home.is_some() && rng.below(4) > 0 {
            profile.sleep_tier = Some(0);
        } else if profile.direct || (is_consumer && rng.below(2) == 0) {
            profile.sleep_tier = Some(rng.below(3) as u8);
        }
    }

    let on_demand = [Kind::Job, Kind::Function, Kind::Service][rng.below(3) as usize];
    for (kind, min, max, tier) in [
        (Kind::Service, 1, 1, 0),
        (Kind::Service, 2, 3, 1),
        (Kind::Worker, 1, 1, 2),
        (on_demand, 0, 2, 2),
    ] {
        let component = config.components.len();
        config.components.push(ComponentProfile {
            kind,
            min,
            max,
            slots: if kind == Kind::Service { 4 } else { 1 },
            memory_mib: 16,
            strict: false,
            bad_starts: rng.below(2) * rng.below(20),
            home: None,
            direct: false,
            rolls_back: false,
            sleep_tier: Some(tier),
            start_ms: 0,
        });
        let act = ScriptAction::Put { host: 0, component };
        steps.push(Step { at_ms: 3_000, act });
    }

    steps.extend(draw_project_use(config, hosts, end_ms, rng));
}

/// Generates traffic for a project that sleeps, with pauses around its idle time, and faults of its
/// node.
fn draw_project_use(
    config: &ScenarioConfig,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) -> Vec<Step> {
    let pick = |kinds: &[Kind], rng: &mut Rng| {
        let all = config.components.iter().enumerate();
        let members = all.filter(|(_, it)| it.sleep_tier.is_some() && kinds.contains(&it.kind));
        let members: Vec<_> = members.map(|(index, _)| index).collect();
        members[rng.below(members.len() as u64) as usize]
    };

    let mut steps = Vec::new();
    let mut add = |at_ms: u64, act| {
        let at_ms = at_ms.min(end_ms - 1);
        steps.push(Step { at_ms, act });
    };

    let mut at_ms = FAULTS_START_MS;
    while at_ms < end_ms {
        let host = rng.below(hosts as u64) as usize;
        let service = pick(&[Kind::Service], rng);
        let component = pick(&[Kind::Service, Kind::Job, Kind::Function], rng);
        let longest = [300, 300, 6_000][rng.below(3) as usize];
        let takes_ms = 1 + rng.below(longest);
        let stays_ms = (2_000 + rng.below(10_000)).min(end_ms + 5_000 - at_ms);
        let ms = 50 + rng.below(8_000);

        let action = match rng.below(24) {
            0..=5 => ScriptAction::Ask {
                host,
                component,
                count: 1 + (rng.below(2) * rng.below(8)) as usize,
                takes_ms,
                once: rng.below(3) == 0,
            },
            6 => ScriptAction::Visit {
                component: service,
                count: 1,
                stays_ms,
                pause_ms: 10_000,
                has_websocket: true,
                caller: (rng.below(2) == 0).then_some(host),
            },
            7..=12 => ScriptAction::Probe {
                host,
                component: service,
            },
            13..=16 => ScriptAction::Call {
                host,
                component,
                takes_ms,
            },
            17 | 18 => ScriptAction::Connect {
                host,
                component: service,
                stays_ms,
            },
            19 => ScriptAction::Put { host, component },
            20 => match rng.below(3) {
                0 => ScriptAction::End { host, component },
                1 if config.components[component].home.is_none() => {
                    add(at_ms + ms, ScriptAction::Put { host, component });
                    ScriptAction::Delete { host, component }
                }
                _ => {
                    add(at_ms + ms, ScriptAction::Wake { host, component });
                    ScriptAction::Rest { host, component }
                }
            },
            _ => {
                use ProjectFault::{Drain, Kill, Pause, Power, Split, Stop};
                let fault = [Power, Kill, Stop, Pause, Split, Drain][rng.below(6) as usize];
                if fault == Split {
                    add(at_ms + 2 * ms, ScriptAction::Heal);
                }
                ScriptAction::HitProject { host, fault, ms }
            }
        };

        add(at_ms, action);
        at_ms += rng.below(config.sleep_after_s * 500 + 1_000);
    }
    steps
}

/// Adds a node-bound component and generates host renames.
fn draw_data(config: &mut ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let component = config.components.len();
    let bound_host = rng.below(hosts as u64) as usize;
    config.components.push(ComponentProfile {
        kind: Kind::Service,
        min: 1,
        max: 1,
        slots: 10,
        memory_mib: 16,
        strict: false,
        bad_starts: 0,
        home: Some(bound_host),
        direct: false,
        rolls_back: false,
        sleep_tier: None,
        start_ms: 0,
    });

    let draw = |rng: &mut Rng| {
        let host = rng.below(hosts as u64) as usize;
        let other = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
        let action = match rng.below(3) {
            0 => ScriptAction::Put { host, component },
            // Rename the bound host, or give its name to another host.
            1 => ScriptAction::Rename {
                host: bound_host,
                other,
            },
            _ => ScriptAction::Rename {
                host,
                other: bound_host,
            },
        };
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        Step { at_ms, act: action }
    };

    let first = Step {
        at_ms: FAULTS_START_MS - 1_000,
        act: ScriptAction::Put {
            host: bound_host,
            component,
        },
    };
    let others = (0..2 + rng.below(6)).map(|_| draw(rng));
    std::iter::once(first).chain(others).collect()
}

/// Generates volume moves for the node-bound component, if any, with concurrent requests and daemon
/// kills.
fn draw_moves(config: &ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let Some(component) = config
        .components
        .iter()
        .position(|profile| profile.home.is_some())
    else {
        return Vec::new();
    };

    let mut steps = Vec::new();
    for _ in 0..2 + rng.below(6) {
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        let [to, host] = [(); 2].map(|()| rng.below(hosts as u64) as usize);
        let takes_ms = rng.below(3_000);
        let action = ScriptAction::MoveVolume {
            component,
            to,
            takes_ms,
        };
        steps.push(Step { at_ms, act: action });

        let action = match rng.below(4) {
            0 => ScriptAction::Kill {
                host,
                back_ms: 50 + rng.below(3_000),
            },
            1 => ScriptAction::Put { host, component },
            _ => ScriptAction::Ask {
                host,
                component,
                count: 1 + rng.below(5) as usize,
                takes_ms: 1 + rng.below(500),
                once: false,
            },
        };
        let at_ms = at_ms + rng.below(takes_ms + 500);
        steps.push(Step { at_ms, act: action });
    }
    steps
}

/// Generates restores for the node-bound component, if any. Each races with a second restore, a
/// move, a crash of its target, or a former owner that is partitioned and may reboot.
fn draw_restores(config: &ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let mut components = config.components.iter().enumerate();
    let Some((component, mut owner)) =
        components.find_map(|(at, profile)| Some((at, profile.home?)))
    else {
        return Vec::new();
    };

    let mut steps = Vec::new();
    let mut at_ms = FAULTS_START_MS + rng.below(8_000);
    while at_ms < end_ms {
        let [to, other] = [(); 2].map(|()| rng.below(hosts as u64) as usize);
        let takes_ms = rng.below(3_000);
        let is_forced = rng.below(4) == 0;

        let restore = |to| ScriptAction::RestoreVolume {
            component,
            to,
            takes_ms,
            is_forced,
        };
        let split = |side| ScriptAction::Split {
            side,
            one_way: false,
        };
        let relocate = ScriptAction::MoveVolume {
            component,
            to: other,
            takes_ms,
        };

        let back_ms = 50 + rng.below(20_000);
        let races = match rng.below(6) {
            0 => vec![restore(other)],
            1 => vec![split(vec![other]), restore(other)],
            2 => vec![split(vec![owner, other]), relocate],
            3 => vec![ScriptAction::Kill { host: to, back_ms }],
            _ => vec![
                split(vec![owner]),
                ScriptAction::Power {
                    host: owner,
                    back_ms,
                },
            ],
        };

        steps.push(Step {
            at_ms,
            act: restore(to),
        });
        for act in races {
            let at_ms = (at_ms + rng.below(takes_ms + 500)).min(end_ms - 1);
            steps.push(Step { at_ms, act });
        }

        owner = to;
        at_ms = at_ms + 1_000 + rng.below(25_000);
    }
    steps
}

/// Generates browser sessions, with concurrent deploys and other traffic.
fn draw_visits(config: &ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let services = (0..config.components.len())
        .filter(|index| config.components[*index].kind == Kind::Service);
    let Some(component) = services.max_by_key(|index| config.components[*index].max) else {
        return Vec::new();
    };

    let draw = |rng: &mut Rng| {
        let host = rng.below(hosts as u64) as usize;
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        let action = match rng.below(8) {
            0 => ScriptAction::Put { host, component },
            1..=3 => ScriptAction::Ask {
                host,
                component,
                count: 1 + rng.below(20) as usize,
                takes_ms: 1 + rng.below(500),
                once: false,
            },
            _ => ScriptAction::Visit {
                component,
                count: 1 + rng.below(4) as usize,
                // Sessions end soon after the last fault, before a drain timeout expires.
                stays_ms: (2_000 + rng.below(40_000)).min(end_ms + 5_000 - at_ms),
                pause_ms: [1_500, 5_000, 30_000][rng.below(3) as usize],
                has_websocket: rng.below(3) > 0,
                caller: None,
            },
        };
        Step { at_ms, act: action }
    };
    (0..4 + rng.below(8)).map(|_| draw(rng)).collect()
}

/// Generates service mesh calls, preferring a node-bound callee whose daemon is then killed.
fn draw_calls(config: &ScenarioConfig, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let services = config.components.iter().enumerate();
    let services =
        services.filter(|(_, profile)| profile.kind == Kind::Service && !profile.rolls_back);
    let Some((component, callee)) =
        services.min_by_key(|(_, profile)| (profile.home.is_none(), profile.min))
    else {
        return Vec::new();
    };

    let draw = |rng: &mut Rng| {
        let at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        let action = match callee.home.filter(|_| rng.below(4) == 0) {
            Some(host) => ScriptAction::Kill {
                host,
                back_ms: 500 + rng.below(8_000),
            },
            None => ScriptAction::Visit {
                component,
                count: 1,
                stays_ms: (2_000 + rng.below(20_000)).min(end_ms + 5_000 - at_ms),
                pause_ms: [1_500, 10_000][rng.below(2) as usize],
                has_websocket: rng.below(2) == 0,
                caller: Some(rng.below(hosts as u64) as usize),
            },
        };
        Step { at_ms, act: action }
    };
    (0..2 + rng.below(5)).map(|_| draw(rng)).collect()
}

/// Adds a component with some revisions that never start, often superseded before they are
/// evaluated.
fn draw_rollouts(
    config: &mut ScenarioConfig,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) -> Vec<Step> {
    let component = config.components.len();
    let min = rng.below(4) as u32;
    config.components.push(ComponentProfile {
        kind: Kind::Service,
        min,
        max: min + 1 + rng.below(2) as u32,
        slots: 4,
        memory_mib: 16,
        strict: false,
        bad_starts: 0,
        home: None,
        direct: false,
        rolls_back: true,
        sleep_tier: None,
        start_ms: 0,
    });

    let action = ScriptAction::Put { host: 0, component };
    let mut steps = vec![Step {
        at_ms: 2_000,
        act: action,
    }];

    for _ in 0..1 + rng.below(4) {
        let mut at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
        for _ in 0..1 + rng.below(4) {
            let host = rng.below(hosts as u64) as usize;
            let broken = |defect| ScriptAction::PutBroken {
                host,
                component,
                defect,
            };
            let action = match rng.below(8) {
                0..=2 => broken(StartupDefect::Exits),
                3 => broken(StartupDefect::Hangs),
                4 | 5 => ScriptAction::Put { host, component },
                _ => ScriptAction::Ask {
                    host,
                    component,
                    count: 1 + rng.below(8) as usize,
                    takes_ms: 1 + rng.below(300),
                    once: false,
                },
            };
            steps.push(Step { at_ms, act: action });
            at_ms += rng.below(2_000);
        }
    }
    steps
}

/// Generates traffic around a deploy whose revision often returns errors.
fn draw_bake(component: usize, hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let mut at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
    let is_erring = rng.below(3) > 0;
    let step = |index| {
        let host = rng.below(hosts as u64) as usize;
        at_ms = (at_ms + rng.below(1_500)).min(end_ms);
        let action = match index {
            2 if is_erring => ScriptAction::PutErring { host, component },
            2 => ScriptAction::Put { host, component },
            _ => ScriptAction::Ask {
                host,
                component,
                count: 1 + rng.below(4) as usize,
                takes_ms: 1 + rng.below(50),
                once: rng.below(4) == 0,
            },
        };
        Step { at_ms, act: action }
    };
    (0..8).map(step).collect()
}

/// Generates operator actions for the healthy period after all faults: starting a cloned data
/// directory, and a rolling restart.
fn draw_quiet(hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    let step = |after: u64, action: ScriptAction| Step {
        at_ms: end_ms + after,
        act: action,
    };
    let mut steps = vec![
        step(0, ScriptAction::Heal),
        step(
            0,
            ScriptAction::Weather {
                air: NetworkProfile::CALM,
            },
        ),
    ];

    for host in 0..hosts {
        let of = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
        steps.push(step(QUIET_MS, ScriptAction::Copy { host, of }));
        let back_ms = 50 + rng.below(3_000);
        let restart = match rng.below(2) {
            0 => ScriptAction::Kill { host, back_ms },
            _ => ScriptAction::Stop { host, back_ms },
        };
        steps.push(step(2 * QUIET_MS + host as u64 * 3_000, restart));
    }
    steps
}

/// Adds a strict singleton and an at-most-once schedule, and replaces every node once or twice,
/// during the other faults and after them. Some operators remove nothing until the end, by when no
/// voter may be left.
fn draw_turnover(
    config: &mut ScenarioConfig,
    hosts: usize,
    end_ms: u64,
    rng: &mut Rng,
) -> Vec<Step> {
    let component = config.components.len();
    config.components.push(ComponentProfile {
        kind: Kind::Service,
        min: 1,
        max: 1,
        slots: 10,
        memory_mib: 16,
        strict: true,
        bad_starts: 0,
        home: None,
        direct: false,
        rolls_back: false,
        sleep_tier: None,
        start_ms: 0,
    });
    config.schedules.push(ScheduleProfile {
        every_s: 1 + rng.below(4),
        at_most_once: true,
    });

    let mut steps = Vec::new();
    let mut add = |at_ms, act| steps.push(Step { at_ms, act });
    add(2_000, ScriptAction::Put { host: 0, component });

    let mut at_ms = FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS);
    // Each is a number of thirds.
    let [graceful, removed, disturbed] = [4, 3, 3].map(|bound| rng.below(bound));
    let first = rng.below(hosts as u64) as usize;
    for nth in 0..hosts * (1 + rng.below(2) as usize) {
        let host = (first + nth) % hosts;
        let other = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
        let is_graceful = rng.below(3) < graceful;
        let back_ms = 50 + rng.below(8_000);

        if is_graceful && rng.below(2) == 0 {
            add(at_ms, ScriptAction::Drain { host, of: host });
            at_ms += rng.below(3_000);
        }
        let replace = ScriptAction::Replace {
            host,
            is_graceful,
            back_ms,
        };
        add(at_ms, replace);

        if rng.below(3) < removed {
            let nth = rng.below(nth as u64 + 1) as usize;
            let remove = ScriptAction::Remove { host: other, nth };
            add(at_ms + rng.below(15_000), remove);
        }

        if rng.below(3) < disturbed {
            let from_ms = at_ms + rng.below(5_000);
            let side = (0..hosts).filter(|_| rng.below(2) == 0).collect();
            let one_way = false;
            add(from_ms, ScriptAction::Split { side, one_way });
            add(from_ms + rng.below(25_000), ScriptAction::Heal);
        }

        if rng.below(6) < disturbed {
            let host = other;
            add(
                at_ms + rng.below(5_000),
                ScriptAction::Kill { host, back_ms },
            );
        }

        at_ms += 500 + rng.below(6_000);
    }

    // A partition that is never healed would keep the new nodes from joining.
    add(end_ms, ScriptAction::Heal);
    steps
}

/// Generates resource exhaustion: reduced memory, or all disks full.
fn draw_shortage(hosts: usize, end_ms: u64, rng: &mut Rng) -> Vec<Step> {
    if rng.below(2) == 0 {
        let draw = |rng: &mut Rng| Step {
            at_ms: FAULTS_START_MS + rng.below(end_ms - FAULTS_START_MS),
            act: ScriptAction::Shrink {
                host: rng.below(hosts as u64) as usize,
                back_ms: 50 + rng.below(3_000),
            },
        };
        return (0..hosts).map(|_| draw(rng)).collect();
    }

    // Fill the disks after all other faults, so that nothing else can explain a stalled schedule.
    let step = |after: u64, action: ScriptAction| Step {
        at_ms: end_ms + after,
        act: action,
    };
    let last = step(
        DISK_FULL_MS,
        ScriptAction::Weather {
            air: NetworkProfile::CALM,
        },
    );

    let active = (0..hosts).map(|of| step(15_000, ScriptAction::Uncordon { host: 0, of }));
    let full = (0..hosts).map(|host| {
        step(
            16_000,
            ScriptAction::Full {
                host,
                ms: DISK_FULL_MS,
            },
        )
    });
    let heal = step(0, ScriptAction::Heal);
    [heal, last].into_iter().chain(active).chain(full).collect()
}

fn draw_operation(config: &ScenarioConfig, hosts: usize, rng: &mut Rng) -> Option<ScriptAction> {
    let host = rng.below(hosts as u64) as usize;
    let other = (host + 1 + rng.below(hosts as u64 - 1) as usize) % hosts;
    let component = rng.below(config.components.len() as u64) as usize;

    Some(match rng.below(20) {
        0 => ScriptAction::Put { host, component },
        1 if rng.below(2) == 0 => ScriptAction::Clash {
            host,
            other,
            component,
        },
        1 if rng.below(3) == 0 => ScriptAction::Delete { host, component },
        2..=4 => ScriptAction::Note {
            host,
            key: rng.below(4) as usize,
            is_put: rng.below(10) < 6,
        },
        5 if rng.below(3) == 0 => ScriptAction::Drain { host, of: other },
        5 if rng.below(2) == 0 => ScriptAction::Cordon { host, of: other },
        5 | 6 => ScriptAction::Uncordon { host, of: other },
        7 | 8 if !config.queues.is_empty() => ScriptAction::Send {
            queue: rng.below(config.queues.len() as u64) as usize,
            count: 1 + rng.below(20) as usize,
        },
        9 if !config.queues.is_empty() && rng.below(3) == 0 => ScriptAction::Outage {
            ms: rng.below(5_000),
        },
        _ => {
            let count = 1 + (rng.below(2) * rng.below(2) * rng.below(30)) as usize;
            let longest = if rng.below(10) == 0 { 5_000 } else { 300 };
            let takes_ms = 1 + rng.below(longest);
            ScriptAction::Ask {
                host,
                component,
                count,
                takes_ms,
                once: rng.below(3) == 0,
            }
        }
    })
}
