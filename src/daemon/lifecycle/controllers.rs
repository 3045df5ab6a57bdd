//! The list of all controllers.

use std::sync::Arc;

use crate::agent::{gc, labels, parking};
use crate::api::Features;
use crate::config::Config;
use crate::context::controller::{ControllerErrors, ControllerRunner};
use crate::monitor::{alerts, disk_pressure};
use crate::pki::{acme, rotation};
use crate::releases::{previews, project_nodes, rollout};
use crate::shutdown::Shutdown;
use crate::sources::event_queue::controller::EventQueueController;
use crate::volumes::second_writers::SecondWriterController;
use crate::volumes::snapshots::controller::{SnapshotController, SupportController};
use crate::volumes::snapshots::displaced::DisplacedDataController;
use crate::volumes::snapshots::evacuation::EvacuationController;
use crate::volumes::snapshots::maintenance::RepositoryController;
use crate::volumes::snapshots::offsite_copies::OffsiteCopyController;
use crate::volumes::{binding, failover, fencing, moves, offsite, restore, seeds};
use crate::{blobs, network, releases, volumes};

/// Spawns all controllers, and returns the table in which they report their errors.
pub(super) fn start(
    config: &Config,
    features: &Features,
    shutdown: &Shutdown,
) -> Arc<ControllerErrors> {
    let agent = &features.agent;
    let manager = &features.volumes;
    let monitor = &features.monitor;
    let context = &agent.context;

    // The following controllers stop as soon as shutdown or an upgrade begins.
    let runner = ControllerRunner {
        context: Arc::clone(context),
        errors: Arc::default(),
        stop: shutdown.sources.clone(),
    };
    runner.spawn(releases::controller::ReleaseController::new(agent));
    runner.spawn(rollout::RolloutController::new(context));
    let https_port = config.https.map(|address| address.port());
    runner.spawn(releases::updates::UpdateController::new(agent, https_port));
    runner.spawn(previews::PreviewController(Arc::clone(context)));
    runner.spawn(project_nodes::ProjectNodeController(Arc::clone(context)));
    runner.spawn(restore::jobs::RerunController(Arc::clone(agent)));
    runner.spawn(alerts::AlertController::new(monitor));
    runner.spawn(disk_pressure::DiskPressureController::new(monitor));
    runner.spawn(rotation::KeyringController::new(agent, config));
    runner.spawn(rotation::RotationController(Arc::clone(context)));
    runner.spawn(EventQueueController::new(&features.sources));
    runner.spawn(labels::LabelController::new(agent));
    runner.spawn(gc::containers::ContainerController(Arc::clone(agent)));
    runner.spawn(binding::BindingController(Arc::clone(context)));
    runner.spawn(fencing::BootFenceController(Arc::clone(agent)));
    runner.spawn(moves::MoveController(Arc::clone(agent)));
    runner.spawn(moves::stale_copies::StaleCopyController(Arc::clone(
        manager,
    )));
    runner.spawn(seeds::SeedController(Arc::clone(agent)));
    runner.spawn(offsite::OffsiteController(Arc::clone(manager)));
    runner.spawn(SnapshotController::new(manager));
    runner.spawn(OffsiteCopyController(Arc::clone(manager)));
    runner.spawn(DisplacedDataController(Arc::clone(manager)));
    runner.spawn(RepositoryController(Arc::clone(manager)));
    runner.spawn(SupportController(Arc::clone(manager)));
    runner.spawn(EvacuationController(Arc::clone(manager)));
    runner.spawn(SecondWriterController(Arc::clone(agent)));
    if let Some(parking) = parking::ParkingController::new(agent, config) {
        runner.spawn(parking);
    }
    if config.https.is_some() {
        runner.spawn(acme::AcmeController::new(context, config));
    }

    // The following controllers keep running while the node drains.
    let runner = ControllerRunner {
        stop: shutdown.tasks.clone(),
        ..runner
    };
    runner.spawn(volumes::controller::VolumeController::new(agent));
    runner.spawn(failover::FailoverController(Arc::clone(manager)));
    runner.spawn(blobs::repair::BlobController::new(&agent.blobs));
    runner.spawn(gc::images::ImageController::new(agent));
    runner.spawn(gc::logs::LogController::new(agent, config));
    runner.spawn(gc::orphans::OrphanController::new(context));
    if let Some(networks) = network::gc::NetworkController::new(context) {
        runner.spawn(networks);
    }
    runner.errors
}

#[cfg(test)]
mod tests;
