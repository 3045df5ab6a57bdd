//! The list of all controllers.

use std::sync::Arc;

use crate::daemon::agent::Services;
use crate::daemon::config::Config;
use crate::daemon::context::controller::ControllerRunner;
use crate::daemon::monitor::Monitor;
use crate::daemon::shutdown::Shutdown;
use crate::daemon::{agent, blobs, monitor, network, pki, releases, sources, volumes};

/// Spawns all controllers.
pub(crate) fn start(
    config: &Config,
    services: &Arc<Services>,
    monitor: &Monitor,
    shutdown: &Shutdown,
) {
    // The following controllers stop as soon as shutdown or an upgrade begins.
    let runner = ControllerRunner {
        view: Arc::clone(&services.view),
        clock: services.clock,
        errors: Arc::clone(&services.controller_errors),
        stop: shutdown.sources.clone(),
    };
    runner.spawn(releases::controller::ReleaseController::new(services));
    runner.spawn(releases::rollout::RolloutController::new(services));
    runner.spawn(monitor::alerts::AlertController::new(
        services,
        monitor.problems(),
    ));
    runner.spawn(pki::rotation::KeyringController::new(services, config));
    runner.spawn(pki::rotation::RotationController::new(services));
    runner.spawn(monitor::disk_pressure::DiskPressureController::new(
        services, monitor,
    ));
    runner.spawn(sources::event_queue::controller::EventQueueController::new(
        services,
    ));
    runner.spawn(volumes::offsite::controller::OffsiteController(Arc::clone(
        services,
    )));
    runner.spawn(releases::previews::PreviewController(Arc::clone(services)));
    runner.spawn(agent::labels::LabelController::new(services));
    runner.spawn(volumes::binding::BindingController::new(services));
    runner.spawn(releases::project_nodes::ProjectNodeController::new(
        services,
    ));
    runner.spawn(volumes::boot_gate::BootGateController(Arc::clone(services)));
    runner.spawn(volumes::moves::controller::MoveController::new(services));
    runner.spawn(volumes::seeds::SeedController(Arc::clone(services)));
    runner.spawn(volumes::snapshots::controller::SnapshotController::new(
        services,
    ));
    runner.spawn(
        volumes::snapshots::controller::repositories::RepositoryController(Arc::clone(services)),
    );
    runner.spawn(volumes::snapshots::controller::support::SupportController(
        Arc::clone(services),
    ));
    if let Some(parking) = agent::parking::ParkingController::new(services, config) {
        runner.spawn(parking);
    }
    if config.https.is_some() {
        runner.spawn(pki::acme::AcmeController::new(services, config));
    }

    // The following controllers keep running while the node drains.
    let runner = ControllerRunner {
        stop: shutdown.tasks.clone(),
        ..runner
    };
    runner.spawn(volumes::controller::VolumeController::new(services));
    runner.spawn(blobs::controller::BlobController::new(services));
    runner.spawn(agent::gc::images::ImageController::new(services));
    runner.spawn(agent::gc::logs::LogController::new(services, config));
    if let Some(networks) = network::gc::NetworkController::new(services) {
        runner.spawn(networks);
    }
    runner.spawn(agent::gc::orphans::OrphanController::new(services));
}
