//! Builds the daemon in dependency order: ports, data directory, transport, runtime, registry, the
//! features from the lowest layer up, and then the servers.

use std::sync::Arc;

use maelstrom_admin::server as admin;
use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_catalog::store::Store;
use maelstrom_io::clock::{self, Clock};
use maelstrom_io::telemetry;
use maelstrom_registry::rows::node_labels;
use maelstrom_runtime::InstanceOwner;
use maelstrom_runtime::blobs::BlobStore;

use super::servers::{self, ServerSockets};
use super::{Daemon, controllers, rpc, streams, systemd};
use crate::agent::sessions::ExecSessions;
use crate::agent::{self, Agent};
use crate::api::{self, Features};
use crate::cluster::saved_state::SavedState;
use crate::config::Config;
use crate::context::Context;
use crate::context::event_log::EventLog;
use crate::error::DaemonError;
use crate::monitor::Monitor;
use crate::monitor::nodes::LocalNode;
use crate::network::listeners::{self, Sockets};
use crate::shutdown::Shutdown;
use crate::sources::Sources;
use crate::volumes::{VolumeManager, backup};
use crate::{cluster, pki};

/// Subdirectory of the data directory that holds the registry copy of a standalone node.
const STANDALONE_DIR: &str = "alone";

impl Daemon {
    /// Starts the daemon. It is serving requests when this returns.
    ///
    /// # Errors
    /// Names the unusable resource and the flag that configures it. Nothing is left running.
    pub(super) async fn build(config: Config, sockets: &mut Sockets) -> Result<Self, DaemonError> {
        let mut config = if config.isolated {
            prepare_standalone(config)?
        } else {
            config
        };
        // Bind ports first, to catch the most common misconfiguration before changing any state.
        let http = sockets.reserve(&config).await?;
        let peer_socket = sockets.udp(listeners::peers(&config)).await?;
        // The leases are needed only after the store was written and the instances were adopted.
        agent::fencing::leases::check(&config.data_dir)?;

        let seed = clock::seed().map_err(DaemonError::io("generate random bytes"))?;
        let mut rng = Rng::from_seed(seed);
        let clock = Clock::new();
        let shutdown = Shutdown::default();
        let mut saved = SavedState::open(&config, &mut rng).await?;
        apply_stored_labels(&mut config, &saved);

        // Check the node's identity with peers before opening the runtime: if this data directory
        // is a clone, the instances on this machine may belong to the original node.
        let (mut cluster, joining, requests) = cluster::start(
            &config,
            &mut saved,
            http,
            peer_socket,
            rng.child("discovery"),
        )
        .await?;
        cluster.is_successor = sockets.has_predecessor() && joining.has_peers;
        let ports = ServerSockets::open(&config, sockets).await?;

        // Bind only after locking the data directory, because that lock also guards the admin
        // socket.
        let admin_listener = sockets.tcp_if_set(listeners::admin_api(&config)).await?;
        let admin_socket = listeners::admin_socket(&config);
        let admin_socket = sockets.unix(admin_socket, config.socket_group).await?;

        let owner = InstanceOwner {
            node: saved.node,
            cluster: saved.cluster,
        };
        let mut opened = agent::open_runtime(&config, owner, sockets.has_predecessor()).await?;
        let registry = cluster::replica::start(saved, &cluster, clock, rng.child("replica"));
        let catalog = &registry.catalog;
        opened.record_completions(catalog, &registry.writer).await;

        let me = joining.me;
        let is_joining = joining.is_newcomer;
        let node = agent::new_node(
            &config,
            &cluster,
            &joining,
            catalog,
            &mut opened,
            clock,
            &mut rng,
        )?;
        let context = Arc::new(Context {
            me,
            name: config.name.clone(),
            clock,
            cluster,
            catalog: Arc::clone(catalog),
            view: Arc::clone(node.view()),
            registry_writer: registry.writer.clone(),
            event_log: Arc::new(EventLog::new(me, config.name.as_str(), &opened.logs)),
            runtime: Arc::clone(&opened.runtime),
            takeovers: Default::default(),
            edit_lock: Default::default(),
        });

        let (agent, inbox) = Agent::start(&config, &context, opened, &shutdown);
        let sources = Sources::start(&agent, rng.next_u64(), &shutdown);
        let (workers, source_workers) = sources.workers(&config);
        let mut node = agent.run(node, joining, inbox, registry.disk.clone(), workers);
        let features = start_features(&config, &agent, sources, &shutdown);

        let peer_requests = context.cluster.transport.peer_streams();
        let serve = streams::serve(Arc::new(features.clone()), peer_requests.clone());
        telemetry::spawn_critical("peer requests", serve);
        systemd::start_watchdog(Arc::clone(&agent));

        let errors = controllers::start(&config, &features, &shutdown);
        let local = LocalNode::new(&config, &features.monitor, &errors, http);
        telemetry::spawn_critical("rpc server", rpc::router(&features, local).serve(requests));

        let joins = pki::join::serve(Arc::clone(&context));
        let stop = shutdown.sources.clone();
        telemetry::spawn_critical("joins", stop.run_until_cancelled_owned(joins));

        let routers = api::routers(&config, features.clone());
        let api = admin_listener
            .as_ref()
            .and_then(|tcp| tcp.local_addr().ok());
        let admin_api = admin::serve(
            admin_listener,
            Some(admin_socket),
            routers.admin,
            admin::Options::admin(routers.admin_tls),
            shutdown.api.clone(),
        );

        // Wait for the first placement plan before serving, or requests would start duplicates of
        // instances that run elsewhere. A node removed from the cluster never gets a plan, so a
        // fatal error also ends the wait.
        tokio::select! {
            _ = &mut node.is_planned => {}
            _ = node.fatal.wait_for(Option::is_some) => {}
        }
        if is_joining {
            registry.wait_for_initial_sync(&context.cluster).await;
        }

        let (servers, calls) = servers::start(&config, ports, &features, &shutdown.servers);
        let api = api.map_or_else(|| "none".to_owned(), |address| address.to_string());
        let runtime = context.runtime.name();
        tracing::info!(
            node = %me.node, name = %config.name, cluster = %owner.cluster, %http, %api, peer = %me.address,
            runtime, data_dir = %config.data_dir.display(), epoch = me.start, "serving"
        );

        Ok(Self {
            config,
            shutdown,
            registry,
            agent,
            node,
            volumes: features.volumes,
            sessions: features.sessions,
            source_workers,
            peer_requests,
            deploys: features.deploys,
            servers,
            calls,
            admin_api,
        })
    }
}

/// Makes a fresh copy of the registry and returns the configuration of a standalone node
/// (`--isolated`), which is for inspecting a node's data without its cluster. It has no peers, serves
/// only HTTP event sources, and never modifies the original registry.
fn prepare_standalone(config: Config) -> Result<Config, DaemonError> {
    let data_dir = &config.data_dir;
    let dir = config.data_dir.join(STANDALONE_DIR);
    let _lock = Store::lock(data_dir)?;
    Store::remove(&dir)?;

    // Derive the node ID deterministically, so that the standalone node can adopt its instances
    // after a crash. The ID must differ from that of the original node, whose instances may run on
    // this host.
    let node = |original: NodeId| NodeId(hash64(&original.0.to_be_bytes()));
    backup::restore_as(node, true, &Store::database(data_dir), None, &dir)?;

    // Without peers, it could not fetch an uploaded image or file from anywhere else.
    let linked = BlobStore::new(&dir).link_from(&BlobStore::new(data_dir));
    linked.map_err(DaemonError::io(format!(
        "link the uploads into {}",
        dir.display()
    )))?;
    Ok(config.into_isolated(dir))
}

/// Applies the name and labels that operators have set with `maelctl node set`.
fn apply_stored_labels(config: &mut Config, saved: &SavedState) {
    if let Some(change) = node_labels::stored(&saved.registry, saved.node) {
        let mut name = config.name.to_string();
        let mut labels = config.labels.drain(..).collect();
        change.apply(&mut name, &mut labels);
        if let Ok(name) = name.parse() {
            config.name = name;
        }
        config.labels.extend(labels);
    }
}

/// Starts the features that need a running node task.
fn start_features(
    config: &Config,
    agent: &Arc<Agent>,
    sources: Arc<Sources>,
    shutdown: &Shutdown,
) -> Features {
    let tcp_problems = Arc::default();
    let stopping = shutdown.sources.clone();
    Features {
        agent: Arc::clone(agent),
        sessions: ExecSessions::new(agent),
        volumes: VolumeManager::new(config, agent, shutdown),
        monitor: Monitor::start(
            config,
            agent,
            &sources.queue_statuses,
            &tcp_problems,
            &stopping,
        ),
        sources,
        tcp_problems,
        deploys: Arc::default(),
        stopping,
    }
}
