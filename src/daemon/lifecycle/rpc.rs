//! The list of all RPCs.

use std::sync::Arc;

use crate::daemon::agent::Services;
use crate::daemon::cluster::rpc::server::Router;
use crate::daemon::monitor::Monitor;
use crate::daemon::monitor::nodes::LocalNode;
use crate::daemon::{agent, blobs, monitor, releases, sources, volumes};

/// Every RPC that this node serves.
pub(crate) fn router(services: &Arc<Services>, monitor: &Arc<Monitor>, node: LocalNode) -> Router {
    let node = Arc::new(node);
    Router::default()
        .route::<blobs::rpc::FindBlobs>(&services.blobs)
        .route::<sources::cron_store::rpc::GetRuns>(&services.catalog)
        .route::<sources::cron_store::rpc::GrantRun>(&services.cron_store)
        .route::<sources::cron_store::rpc::WarmUp>(&services.cron_store)
        .route::<monitor::doctor::Diagnose>(&node)
        .route::<sources::event_queue::rpc::CountDeliveries>(&services.event_queue)
        .route::<sources::event_queue::rpc::FindMissingEvents>(&services.catalog)
        .route::<volumes::fencing::FindForeignVolume>(services)
        .route::<volumes::fencing::GetEpochs>(&services.catalog)
        .route::<volumes::fencing::GetOwnership>(&services.catalog)
        .route::<volumes::fencing::Unfence>(services)
        .route::<agent::rpc::FindJob>(&services.jobs)
        .route::<agent::rpc::GetCounters>(&services.view)
        .route::<agent::rpc::ListInstances>(services)
        .route::<agent::rpc::StopInstance>(services)
        .route::<monitor::rpc::GetHistory>(monitor)
        .route::<monitor::rpc::GetPastEvents>(&services.event_log)
        .route::<monitor::rpc::GetPaths>(&services.catalog)
        .route::<monitor::rpc::GetSample>(monitor)
        .route::<monitor::rpc::GetTime>(&Arc::new(()))
        .route::<monitor::nodes::AnnounceRestart>(&services.cluster.restarts)
        .route::<monitor::nodes::DescribeNode>(&node)
        .route::<sources::pollers::ListPollers>(services)
        .route::<sources::pollers::ListQueueErrors>(&services.queue_statuses)
        .route::<releases::rpc::GetLockHolder>(&services.catalog)
        .route::<volumes::snapshots::rpc::GetOperation>(services)
        .route::<volumes::snapshots::rpc::StartRestore>(services)
        .route::<volumes::snapshots::rpc::StartSnapshot>(services)
        .route::<volumes::moves::rpc::GetMove>(services)
        .route::<volumes::moves::rpc::StartMove>(services)
        .route::<volumes::rpc::FindConflict>(&services.volume_guard)
        .route::<volumes::seeds::rpc::PreviewMerge>(services)
        .route::<volumes::rpc::FindData>(services)
        .route::<volumes::rpc::FindComposeMounts>(services)
        .route::<volumes::rpc::ListVolumes>(services)
        .route::<volumes::rpc::RemoveVolume>(services)
}
