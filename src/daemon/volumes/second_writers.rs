//! Notices a foreign container that writes to a volume while an instance does, as after a
//! `docker compose up` on a node. Reports it, and protects the snapshots from before it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::ProgramOutput;
use maelstrom_model::snapshot::SecondWriter;
use maelstrom_registry::rows;
use maelstrom_runtime::VolumeWriter;

use super::snapshots;
use crate::agent::Agent;
use crate::context::Context;
use crate::context::controller::{BoxError, LocalController};

/// A check is one listing of containers, and none on a node without volumes.
const INTERVAL: Duration = Duration::from_secs(3);

/// Joins the volume and the container in the subject of a problem. Neither name can contain it.
const SEPARATOR: char = '/';

pub(crate) struct SecondWriterController(pub(crate) Arc<Agent>);

impl LocalController for SecondWriterController {
    const NAME: &str = "second-writers";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let context = &self.0.context;
        let mut volumes = Vec::new();
        if let Some(info) = context.view.status().nodes.get(&context.me.node) {
            // Failures would back off, and delay the first check after Docker is back.
            if info.is_runtime_lost {
                return Ok(());
            }
            volumes.extend(info.volumes.iter().cloned());
        }
        volumes.retain(|volume| context.catalog.read().node_bindings.has_users(volume));

        let found = detect(&self.0, &volumes, Clock::wall()).await?;
        let mut known = self.0.second_writers.lock();
        known.retain(|writer, _| found.contains(writer));
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the second writers of `volumes`, each as a volume and a container, and records that they
/// were there at `since`.
pub(super) async fn detect(
    agent: &Agent,
    volumes: &[String],
    since: Wall,
) -> Result<BTreeSet<(String, String)>, BoxError> {
    let context = &agent.context;
    let found = beside_instances(&context.runtime.volume_writers(volumes).await?);

    for key in &found {
        let known = agent.second_writers.lock().get(key).copied();
        if known.is_some_and(|known| known <= since) {
            continue;
        }

        let (volume, container) = key;
        protect_snapshots(context, volume, container, since).await?;
        agent.second_writers.lock().insert(key.clone(), since);
        if known.is_none() {
            let text = describe(context, volume, container);
            super::note(context, volume, EventKind::Failed, &text);
        }
    }
    Ok(found)
}

/// The problems of this node's second writers. They have the kind of failing snapshots, because a
/// stored alert lists its kinds, and would not report a new one.
pub(crate) fn problems(agent: &Agent) -> Vec<LocalProblem> {
    let writers = agent.second_writers.lock().clone();
    let problems = writers.into_iter().map(|((volume, container), since)| {
        let text = describe(&agent.context, &volume, &container);
        LocalProblem {
            kind: ProblemKind::Snapshot,
            subject: format!("{volume}{SEPARATOR}{container}"),
            since,
            text: format!("The {text}."),
            output: ProgramOutput::default(),
        }
    });
    problems.collect()
}

/// The volume in the subject of a problem with a volume.
pub(crate) fn volume_of(subject: &str) -> &str {
    let parts = subject.split_once(SEPARATOR);
    parts.map_or(subject, |(volume, _)| volume)
}

/// A foreign container that has a volume to itself is no second writer. That is how a stopped
/// service is repaired, or a project goes back to Docker Compose.
fn beside_instances(writers: &[VolumeWriter]) -> BTreeSet<(String, String)> {
    let (foreign, own): (Vec<_>, Vec<_>) = writers.iter().partition(|writer| writer.is_foreign);
    foreign
        .into_iter()
        .filter(|writer| own.iter().any(|own| own.volume == writer.volume))
        .map(|writer| (writer.volume.clone(), writer.container.clone()))
        .collect()
}

/// Covers the other volumes of the project too, so that whole recovery points remain.
async fn protect_snapshots(
    context: &Context,
    volume: &str,
    container: &str,
    since: Wall,
) -> Result<(), BoxError> {
    let owners = snapshots::owners(&context.catalog.read());
    let mut volumes = snapshots::with_project(context, [volume.to_owned()].into());
    volumes.retain(|volume| owners.get(volume) == Some(&context.me.node));

    let container = container.to_owned();
    let writer = SecondWriter { since, container };
    let edit = rows::snapshots::update(volumes, move |_, history, _| {
        history.add_second_writer(writer.clone());
    });
    context.registry_writer.edit(edit).await?;
    Ok(())
}

/// The command comes early, because notifications are truncated.
fn describe(context: &Context, volume: &str, container: &str) -> String {
    let node = context.cluster.name(context.me.node);
    let text = format!(
        "container {container} also mounts the volume read-write, which can corrupt its data; run \
         `docker stop {container}` on node {node}"
    );

    let definitions = context.catalog.read();
    let last = definitions.snapshots.get(volume).and_then(|history| {
        // The container is recorded again after a restart of the instance or the daemon.
        let mut writers = history.second_writers.iter();
        history.last_before(writers.find(|it| it.container == container)?.since)
    });
    match last {
        Some(last) => format!(
            "{text}. The last snapshot before it first did is {}",
            last.id
        ),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_container_beside_an_instance_is_a_second_writer() {
        let writers = [
            ("db", "own", false),
            ("db", "compose", true),
            ("uploads", "replica-1", false),
            ("uploads", "replica-2", false),
            ("stopped", "repair", true),
        ];
        let writers = writers.map(|(volume, container, is_foreign)| VolumeWriter {
            volume: volume.to_owned(),
            is_foreign,
            container: container.to_owned(),
            compose_service: None,
        });

        let expected = ("db".to_owned(), "compose".to_owned());
        assert_eq!(beside_instances(&writers), [expected].into());
    }
}
