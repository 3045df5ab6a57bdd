//! Notices that the disk of a project's volumes has failed, which Docker and the daemon can outlive.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_io::telemetry;
use maelstrom_model::failover::Facts;
use maelstrom_runtime::docker::VolumeCopier;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

const PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// Consecutive probes that must fail, so that a single error moves nothing.
const FAILURES_MIN: u32 = 2;

#[derive(Default)]
pub(super) struct DiskWatch {
    /// Runs in the background, because a disk that hangs must not delay the lease.
    probe: Option<AbortOnDropHandle<Option<String>>>,
    next_probe: Mono,
    failures: u32,
}

impl DiskWatch {
    /// Collects the last probe, and starts the next if it is due. Returns [`Facts::has_failed_disk`].
    pub(super) async fn poll(
        &mut self,
        copier: &VolumeCopier,
        facts: &Facts,
        now: Mono,
    ) -> Result<bool, JoinError> {
        if facts.held.is_empty() || facts.lease.is_none() {
            *self = Self::default();
            return Ok(false);
        }

        if let Some(probe) = self.probe.take_if(|it| it.is_finished()) {
            let fault = probe.await?;
            self.failures = fault
                .as_ref()
                .map_or(0, |_| self.failures.saturating_add(1));
            if self.failures == FAILURES_MIN {
                tracing::warn!(
                    error = fault,
                    "the disk of the project's volumes has failed"
                );
            }
        }

        // Hundreds of sleeping projects must not keep a disk busy.
        let is_wanted = facts.sleep.is_none() || self.failures > 0;
        if is_wanted && self.probe.is_none() && now >= self.next_probe {
            self.next_probe = now.after(PROBE_INTERVAL);
            let probe = first_fault(copier.clone(), facts.held.clone());
            self.probe = Some(AbortOnDropHandle::new(telemetry::spawn(
                "disk probe",
                probe,
            )));
        }
        Ok(self.failures >= FAILURES_MIN)
    }
}

async fn first_fault(copier: VolumeCopier, volumes: BTreeSet<String>) -> Option<String> {
    for volume in volumes {
        if let Some(error) = copier.disk_fault(Some(&volume)).await {
            return Some(error);
        }
    }
    None
}
