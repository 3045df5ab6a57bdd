//! Checks that a project that Docker Compose ran on a node is taken over with all of its data.

use std::collections::BTreeSet;

use crate::base::id::NodeId;
use crate::daemon::api::ApiContext;
use crate::daemon::volumes::rpc::{FindComposeMounts, FindData};
use crate::model::Component;
use crate::model::component::{VolumeKind, Workload};
use crate::registry::rows::releases::ProjectSnapshot;
use crate::runtime::ComposeMount;
use crate::runtime::docker::undeclared_volumes;

/// A mount of the Compose container that a new component replaces.
pub(super) struct Takeover {
    pub(super) node: NodeId,
    mount: ComposeMount,
    component: Component,
}

impl ApiContext {
    /// Finds the Compose containers of the services that `target` creates.
    pub(super) async fn find_takeovers(
        &self,
        project: &str,
        target: &ProjectSnapshot,
    ) -> Vec<Takeover> {
        let created = Vec::from_iter(target.components.iter().filter_map(|(name, wanted)| {
            let definitions = self.catalog.read();
            let component = definitions.wanted(name, wanted).ok()?;
            let is_container = matches!(component.workload, Workload::Image(_));
            (is_container && definitions.component(name).is_none())
                .then_some((&wanted.service, component))
        }));
        let mut takeovers = Vec::new();
        if created.is_empty() {
            return takeovers;
        }
        let request = FindComposeMounts(project.to_owned());
        for (node, mounts) in self.cluster.gather_all(&request).await.responses {
            takeovers.extend(mounts.into_iter().filter_map(|mount| {
                let (_, component) = created
                    .iter()
                    .find(|(service, _)| **service == mount.service)?;
                Some(Takeover {
                    node,
                    mount,
                    component: component.clone(),
                })
            }));
        }
        takeovers
    }

    /// Describes what must happen before the release. `directory` is the client's project directory.
    pub(super) async fn takeover_conflicts(
        &self,
        takeovers: &[Takeover],
        target: &ProjectSnapshot,
        directory: Option<&str>,
    ) -> BTreeSet<String> {
        let mut conflicts = BTreeSet::new();
        for Takeover {
            node,
            mount,
            component,
        } in takeovers
        {
            let ComposeMount {
                container,
                target: path,
                directory: origin,
                ..
            } = mount;
            let subject = format!("container {container} on node {}", self.cluster.name(*node));
            let discard = format!(
                "to start without the container's data, run `docker rm {container}` on that node"
            );
            if mount.is_running {
                conflicts.insert(format!("{subject} is running and can still write to its volumes; run `docker compose stop` in {origin} on that node"));
            } else if let Some(source) = &mount.source {
                let mut volumes = component.volumes.iter();
                let is_uploaded = source.starts_with('/')
                    && volumes.any(|one| one.target == *path && one.kind != VolumeKind::Bind);
                if is_uploaded && directory != Some(origin.as_str()) {
                    conflicts.insert(format!(
                        "{subject} has data in {source}; to import the data, run `maelctl deploy` from directory {origin} on that node; {discard}"
                    ));
                }
            } else if let Some(volume) = self.volume_at(component, path) {
                let home = target
                    .bindings
                    .get(&component.name)
                    .map_or(*node, |binding| binding.node);
                let request = FindData([volume.clone()].into());
                if !self
                    .cluster
                    .call(home, &request)
                    .await
                    .is_ok_and(|found| found.contains(&volume))
                {
                    conflicts.insert(format!(
                        "{subject} has an anonymous volume at {path}, which is not migrated \
                         automatically; copy the data to node {}, as root, with `docker cp {container}:{path}/. - \
                         | tar -xp --numeric-owner -C \"$(docker volume inspect -f '{{{{.Mountpoint}}}}' \
                         $(docker volume create {volume}))\"`; {discard}",
                        self.cluster.name(home)
                    ));
                }
            }
        }
        conflicts
    }

    /// The persistent volume that replaces an anonymous volume at `path`, if any.
    fn volume_at(&self, component: &Component, path: &str) -> Option<String> {
        if let Some(volume) = component.named_volumes().find(|one| one.target == path) {
            return Some(volume.source.clone());
        }
        let mut declared = undeclared_volumes(
            self.catalog.cluster_key.cluster,
            component,
            &[path.to_owned()],
        );
        declared
            .remove(path)
            .filter(|_| component.max_instances.get() == 1)
    }
}
