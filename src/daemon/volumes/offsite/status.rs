//! Evaluates the off-site backup from the cluster state, so that all nodes report the same.

use std::time::Duration;

use maelstrom_admin::api::{OffsiteTaskView, OffsiteView, rfc3339};
use maelstrom_base::time::Wall;
use maelstrom_catalog::Catalog;
use maelstrom_model::snapshot::Location;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::offsite::TaskStatus;

use super::{DAY, OffsiteError, unseal};
use crate::volumes::snapshots::owners;

/// The interval of state backups while nothing changes. They prove that the repository is writable.
pub(crate) const BACKUP_INTERVAL: Duration = Duration::from_secs(6 * 3600);
pub(crate) const PRUNE_INTERVAL: Duration = DAY;
pub(crate) const CHECK_INTERVAL: Duration = DAY.saturating_mul(7);

/// Number of intervals without success after which a task is overdue.
const OVERDUE_INTERVALS: u32 = 3;

/// A periodic part of the off-site backup.
struct Task {
    status: TaskStatus,
    interval: Duration,
    /// When the task was first due.
    since: Wall,
}

impl Task {
    fn problem(&self, name: &str, now: Wall) -> Option<(Wall, String)> {
        if let Some((at, error)) = &self.status.failed {
            return Some((*at, format!("The {name} failed: {error}.")));
        }
        let last = self.status.succeeded.unwrap_or(self.since).max(self.since);
        let deadline = last.after(self.interval.saturating_mul(OVERDUE_INTERVALS));
        (deadline < now).then(|| (deadline, format!("The {name} is overdue.")))
    }
}

/// The most important reason why the off-site backup needs attention, and since when.
pub(crate) fn problem(definitions: &Definitions, now: Wall) -> Option<(Wall, String)> {
    let since = definitions.offsite.config.as_ref()?.since;
    if definitions.offsite.writable().is_none() {
        return Some((
            now,
            format!("Backups are paused: {}.", OffsiteError::ReadOnly),
        ));
    }

    let mut status = definitions.offsite.status();
    // A long upload routinely locks out a prune, so a failed one matters only once it is overdue.
    status.prune.failed = None;

    let check = |name, status, interval| {
        Task {
            status,
            interval,
            since,
        }
        .problem(name, now)
    };
    let volume =
        |(name, task): (String, Task)| task.problem(&format!("backup of volume {name}"), now);
    check(
        "backup of the cluster state",
        status.backup,
        BACKUP_INTERVAL,
    )
    .or_else(|| volumes(definitions, since).find_map(volume))
    .or_else(|| check("backup repository check", status.check, CHECK_INTERVAL))
    .or_else(|| check("deletion of old backups", status.prune, PRUNE_INTERVAL))
}

pub(crate) fn view(catalog: &Catalog, now: Wall) -> Result<OffsiteView, OffsiteError> {
    let definitions = catalog.read();
    let config = definitions
        .offsite
        .config
        .as_ref()
        .ok_or(OffsiteError::NotConfigured)?;
    let repository = unseal(&catalog.cluster_key, config)?;
    let status = definitions.offsite.status();

    let task_view = |status: TaskStatus| OffsiteTaskView {
        succeeded_at: status.succeeded.map(rfc3339),
        error: status.failed.map(|(_, error)| error),
    };
    let volumes = volumes(&definitions, config.since);
    Ok(OffsiteView {
        url: redact(&repository.url),
        cfg: repository.env.into_keys().collect(),
        read_only: definitions.offsite.writable().is_none(),
        problem: problem(&definitions, now).map(|(_, text)| text),
        state: task_view(status.backup),
        prune: task_view(status.prune),
        check: task_view(status.check),
        volumes: volumes
            .map(|(name, task)| (name, task_view(task.status)))
            .collect(),
    })
}

/// The upload status of each volume for which snapshots are turned on.
fn volumes(definitions: &Definitions, configured: Wall) -> impl Iterator<Item = (String, Task)> {
    owners(definitions).into_keys().filter_map(move |name| {
        let interval = definitions.snapshot_policies.get(&name).every?;
        let history = definitions.snapshots.get(&name)?;
        let schedule = history.status.as_ref()?;

        let uploaded = history.snapshots.iter().filter(|snapshot| {
            snapshot.retired.is_none() && snapshot.replica(Location::Offsite).is_some()
        });
        let status = TaskStatus {
            succeeded: uploaded.map(|snapshot| snapshot.verified).max(),
            failed: Some(schedule.attempted)
                .filter(|at| *at > configured)
                .zip(schedule.error.clone()),
        };

        let since = configured.max(schedule.since);
        Some((
            name,
            Task {
                status,
                interval,
                since,
            },
        ))
    })
}

/// Hides the password in an address such as `rest:https://user:password@host/`.
fn redact(url: &str) -> String {
    let redacted = url.split_once("://").and_then(|(scheme, rest)| {
        let (login, host) = rest.rsplit_once('@')?;
        Some(format!(
            "{scheme}://{}:***@{host}",
            login.split_once(':')?.0
        ))
    });
    redacted.unwrap_or_else(|| url.to_owned())
}

#[cfg(test)]
mod tests {
    use maelstrom_registry::rows::offsite::{Lineage, OffsiteConfig};

    use super::*;

    #[test]
    fn a_backup_that_never_runs_becomes_overdue() {
        let mut definitions = Definitions::default();
        let late = Wall(0).after(DAY);
        assert_eq!(problem(&definitions, late), None);
        definitions.offsite.config = Some(OffsiteConfig {
            sealed: String::new(),
            repository_id: String::new(),
            lineage: Lineage(1),
            since: Wall(0),
        });
        assert_eq!(problem(&definitions, Wall(0).after(BACKUP_INTERVAL)), None);
        let (_, text) = problem(&definitions, late).unwrap();
        assert_eq!(text, "The backup of the cluster state is overdue.");
    }

    #[test]
    fn only_passwords_are_redacted() {
        assert_eq!(
            redact("rest:https://me:p@ss@host/a"),
            "rest:https://me:***@host/a"
        );
        assert_eq!(redact("sftp://me@host:22//a"), "sftp://me@host:22//a");
    }
}
