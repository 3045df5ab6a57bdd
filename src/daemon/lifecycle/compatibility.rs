//! Tests the formats that nodes exchange or persist against the samples of earlier releases. Private
//! types are tested in their own modules.

mod data_directories;

use maelstrom_model::bake::BakeReport;
use maelstrom_model::failure::Failure;
use maelstrom_model::{Component, Source};
use maelstrom_node::sleep::SleepStatus;
use maelstrom_node::status::{ComponentLoad, NodeInfo};
use maelstrom_node::{KnownNodes, NodeResponse};
use maelstrom_observe::metrics::blocks::MetricsBlock;
use maelstrom_placement::assignments::PartitionClaim;
use maelstrom_placement::scheduler::DesiredCount;
use maelstrom_proxy::deferred::DeferredRequest;
use maelstrom_registry::rows::queued_events::QueuedEvent;
use maelstrom_testing::fixtures::{assert_compatible, extends, samples};
use maelstrom_transport::Hello;
use maelstrom_transport::join::JoinError;

use crate::cluster::restarts;
use crate::cluster::rpc::{Rpc, RpcResult, codec, stream};
use crate::context::{edit_lock, event_log};
use crate::sources::{cron_store, event_queue, pollers};
use crate::volumes::{fencing, moves, seeds, snapshots};
use crate::{agent, blobs, monitor, releases, volumes};

#[test]
fn released_messages_are_compatible() {
    assert_compatible::<codec::Envelope>("Envelope");
    assert_compatible::<stream::StreamRequest>("StreamRequest");
    assert_compatible::<Option<NodeResponse>>("NodeResponse");
    assert_compatible::<Result<[u8; 32], JoinError>>("JoinResponse");
    assert_compatible::<BakeReport>("BakeReport");
    assert_compatible::<ComponentLoad>("ComponentLoad");
    assert_compatible::<DeferredRequest>("DeferredRequest");
    assert_compatible::<DesiredCount>("DesiredCount");
    assert_compatible::<Failure>("Failure");
    assert_compatible::<Hello>("Hello");
    assert_compatible::<KnownNodes>("KnownNodes");
    assert_compatible::<MetricsBlock>("MetricsBlock");
    assert_compatible::<NodeInfo>("NodeInfo");
    assert_compatible::<PartitionClaim>("PartitionClaim");
    assert_compatible::<QueuedEvent>("QueuedEvent");
    assert_compatible::<SleepStatus>("SleepStatus");
}

/// A stored definition omits its defaults, so a changed default would change what runs.
#[test]
fn released_definitions_keep_their_defaults() {
    for sample in samples("definition") {
        let (stored, expanded) = (&sample.value["stored"], &sample.value["expanded"]);
        let shown = if stored.get("component").is_some() {
            let name = "shop-web".parse().expect("a name");
            Source::parse_stored(&name, stored)
                .expect("a source")
                .with_defaults()
        } else {
            let name = "shop-web".parse().expect("a name");
            Component::parse_stored(&name, stored, &[])
                .expect("a component")
                .redacted()
        };

        assert!(extends(&shown, expanded), "{stored} became {shown}");
    }
}

#[test]
fn released_rpcs_are_compatible() {
    fn check<R: Rpc>() {
        assert_compatible::<R>(&format!("rpc/{}/request", R::METHOD));
        assert_compatible::<RpcResult<R>>(&format!("rpc/{}/response", R::METHOD));
    }

    check::<restarts::AnnounceRestart>();
    check::<event_log::GetPastEvents>();
    check::<blobs::FindBlobs>();
    check::<agent::route_probe::RouteProbe>();
    check::<agent::rpc::FindJob>();
    check::<agent::rpc::GetCounters>();
    check::<agent::rpc::GetLastUse>();
    check::<agent::rpc::ListInstances>();
    check::<agent::rpc::StopInstance>();
    check::<agent::warm_up::WarmUp>();
    check::<cron_store::GetRuns>();
    check::<cron_store::GrantRun>();
    check::<event_queue::CountDeliveries>();
    check::<event_queue::FindMissingEvents>();
    check::<pollers::ListPollers>();
    check::<pollers::ListQueueErrors>();
    check::<fencing::FindForeignVolume>();
    check::<fencing::GetEpochs>();
    check::<fencing::GetOwnership>();
    check::<volumes::rpc::CheckDisk>();
    check::<fencing::GetVote>();
    check::<fencing::Unfence>();
    check::<moves::rpc::GetMove>();
    check::<moves::rpc::StartMove>();
    check::<seeds::PreviewMerge>();
    check::<snapshots::rpc::GetOperation>();
    check::<snapshots::rpc::ListRestoreSources>();
    check::<snapshots::rpc::StartRestore>();
    check::<snapshots::rpc::StartSnapshot>();
    check::<volumes::rpc::FindComposeMounts>();
    check::<volumes::rpc::FindConflict>();
    check::<volumes::rpc::FindData>();
    check::<volumes::rpc::ListVolumes>();
    check::<volumes::rpc::RemoveVolume>();
    check::<agent::host_checks::GetInventory>();
    check::<releases::rpc::GetLockHolder>();
    check::<releases::rpc::HasStopped>();
    check::<agent::rpc::PullImage>();
    check::<agent::rpc::ListImageVolumes>();
    check::<edit_lock::LockEdits>();
    check::<edit_lock::UnlockEdits>();
    check::<monitor::doctor::Diagnose>();
    check::<monitor::nodes::DescribeNode>();
    check::<monitor::rpc::GetHistory>();
    check::<monitor::rpc::GetPaths>();
    check::<monitor::rpc::GetSample>();
    check::<monitor::rpc::GetTime>();
}
