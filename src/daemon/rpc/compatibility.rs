//! Tests the formats that nodes exchange or persist against the samples of earlier releases. Private
//! types are tested in their own modules.

use super::*;
use crate::base::fixtures::assert_compatible;
use crate::model::bake::BakeReport;
use crate::model::failure::Failure;
use crate::node::status::{ComponentLoad, NodeInfo};
use crate::node::{KnownNodes, NodeResponse};
use crate::observe::metrics::blocks::MetricsBlock;
use crate::placement::assignments::PartitionClaim;
use crate::placement::scheduler::DesiredCount;
use crate::proxy::deferred::DeferredRequest;
use crate::registry::rows::queued_events::QueuedEvent;
use crate::transport::Hello;
use crate::transport::join::JoinError;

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
}

#[test]
fn released_rpcs_are_compatible() {
    fn check<R: Rpc>() {
        assert_compatible::<R>(&format!("rpc/{}/request", R::METHOD));
        assert_compatible::<RpcResult<R>>(&format!("rpc/{}/response", R::METHOD));
    }
    check::<blobs::FindBlobs>();
    check::<cron::GetRuns>();
    check::<cron::GrantRun>();
    check::<cron::WarmUp>();
    check::<doctor::Diagnose>();
    check::<event_queue::CountDeliveries>();
    check::<event_queue::FindMissingEvents>();
    check::<fencing::FindForeignVolume>();
    check::<fencing::GetEpochs>();
    check::<fencing::GetOwnership>();
    check::<fencing::Unfence>();
    check::<instances::FindJob>();
    check::<instances::GetCounters>();
    check::<instances::ListInstances>();
    check::<instances::StopInstance>();
    check::<monitor::GetHistory>();
    check::<monitor::GetPastEvents>();
    check::<monitor::GetPaths>();
    check::<monitor::GetSample>();
    check::<monitor::GetTime>();
    check::<nodes::AnnounceRestart>();
    check::<nodes::DescribeNode>();
    check::<pollers::ListPollers>();
    check::<pollers::ListQueueErrors>();
    check::<releases::GetLockHolder>();
    check::<snapshots::GetOperation>();
    check::<snapshots::StartRestore>();
    check::<snapshots::StartSnapshot>();
    check::<volume_moves::GetMove>();
    check::<volume_moves::StartMove>();
    check::<volumes::FindConflict>();
    check::<seeds::PreviewMerge>();
    check::<volumes::FindData>();
    check::<volumes::FindComposeMounts>();
    check::<volumes::ListVolumes>();
    check::<volumes::RemoveVolume>();
}
