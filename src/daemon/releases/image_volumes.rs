//! Fails a release whose image has a `VOLUME` that would lose or hide data.
//!
//! Only a node that has an image knows its `VOLUME` paths, so this follows the pull, which precedes the
//! first change of a release. Instances that start outside a release are never refused.

use std::path::Path;

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_model::Component;
use maelstrom_model::component::Volume;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::image_volumes::volume;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_runtime::docker::undeclared_volumes;

use super::planner::left_behind::{dropped, mount_advice};
use crate::agent::rpc::ListImageVolumes;
use crate::cluster::rpc::RpcError;
use crate::context::Context;

/// What a release does to one service.
pub(super) struct Change {
    old: Option<Component>,
    new: Component,
    /// The services that the release drops. A new one may be one of them under another name.
    dropped: Vec<Component>,
    /// Whether another service names this one in `volumes_from`.
    is_shared: bool,
    /// Whether the user has accepted that its image's volumes are neither kept by replicas nor shared.
    is_disposable: bool,
}

impl Change {
    pub(super) fn of(
        definitions: &Definitions,
        owner: &ReleaseOwner,
        target: &ProjectState,
        new: Component,
    ) -> Self {
        let old = definitions.component(&new.name);
        Self {
            old: old.map(|entry| Component::clone(&entry.value)),
            dropped: dropped(definitions, owner, target),
            is_shared: target.volumes_from.contains(&new.name),
            is_disposable: target.disposable.contains(&new.name),
            new,
        }
    }

    /// Checks the new image, which `node` has pulled.
    pub(super) async fn check(&self, context: &Context, node: NodeId) -> Result<(), String> {
        if !self.new.keeps_image_volumes() {
            return Ok(());
        }

        let declared = async |component: &Component| {
            let request = ListImageVolumes(component.name.clone(), component.to_doc());
            context.cluster.call(node, &request).await
        };
        let after = match declared(&self.new).await {
            Ok(paths) => paths,
            // Releases must go on during an upgrade.
            Err(RpcError::UnknownMethod(_)) => return Ok(()),
            Err(error) => return Err(format!("cannot check the volumes of its image: {error}")),
        };
        // The node need not have the old image.
        let before = match &self.old {
            Some(old) => declared(old).await.unwrap_or_default(),
            None => Vec::new(),
        };

        match self.problem(context.catalog.cluster_key.cluster, &before, &after) {
            Some(problem) => Err(format!(
                "{problem}; to go on without that data, add `--allow-empty`"
            )),
            None => Ok(()),
        }
    }

    /// What goes wrong, and the remedy. `before` and `after` are the `VOLUME` paths of the two images.
    fn problem(&self, cluster: ClusterId, before: &[String], after: &[String]) -> Option<String> {
        let added = undeclared_volumes(cluster, &self.new, after);
        let added: Vec<_> = added.into_iter().map(volume).collect();

        // A volume lowers the default of the maximum instance count.
        let all = [&self.new.image_volumes[..], &added].concat();
        let new = Component::parse_stored(&self.new.name, &self.new.to_doc(), &all).ok()?;
        let is_declared = |volume: &&Volume| declares(after, volume);
        if !self.is_disposable
            && let Some(Volume { target, .. }) = new.per_replica_image_volumes().find(is_declared)
        {
            return Some(format!(
                "its image has `VOLUME {target}`, whose files replicas lose at each update; mount a named volume there to keep them, or a tmpfs if they are disposable"
            ));
        }
        if self.is_shared
            && !self.is_disposable
            && let Some(Volume { target, .. }) = new.persistent_image_volumes().find(is_declared)
        {
            return Some(format!(
                "`volumes_from` would not share its image's `VOLUME {target}`; mount a named volume there"
            ));
        }

        match &self.old {
            Some(old) => {
                uncovered(old, &new, after).or_else(|| moved(old, &new, &added, before, after))
            }
            None => renamed(&self.dropped, &added),
        }
    }
}

/// Finds a `VOLUME` that would start empty, because the volume with its data is no longer mounted there.
fn uncovered(old: &Component, new: &Component, after: &[String]) -> Option<String> {
    let mut empty = new
        .persistent_image_volumes()
        .filter(|it| declares(after, it));
    empty.find_map(|empty| {
        let mut written = old.named_volumes().filter(|volume| !volume.read_only);
        let mount = written.find(|it| it.target == empty.target && it.source != empty.source)?;
        Some(format!(
            "its image has `VOLUME {}`, which would start empty; {}",
            mount.target,
            mount_advice(mount)
        ))
    })
}

/// Finds an `added` volume that would start empty in place of one that has data.
fn moved(
    old: &Component,
    new: &Component,
    added: &[Volume],
    before: &[String],
    after: &[String],
) -> Option<String> {
    let is_within = |inner: &Volume, outer: &str| Path::new(&inner.target).starts_with(outer);
    let kept = || {
        let written = old.named_volumes().filter(|volume| !volume.read_only);
        written.filter(|volume| new.named_volumes().any(|it| it.source == volume.source))
    };
    // A `VOLUME` that has moved up still contains the volume with the data.
    let abandoned = kept().find(|volume| {
        (declares(before, volume) || old.persistent_image_volumes().any(|it| it == *volume))
            && !after.iter().any(|path| is_within(volume, path))
    });

    added.iter().find_map(|empty| {
        let path = &empty.target;
        if kept().any(|volume| is_within(volume, path)) {
            return None;
        }
        let hidden = kept().find(|volume| is_within(empty, &volume.target));
        let Volume { source, target, .. } = hidden.or(abandoned)?;
        Some(format!(
            "its new image has `VOLUME {path}`, which would start empty, while the data is in volume {source} at {target}; mount the right volume at {path}"
        ))
    })
}

/// Finds an `added` volume of a new service at a path where a `dropped` one has its data.
fn renamed(dropped: &[Component], added: &[Volume]) -> Option<String> {
    dropped.iter().find_map(|old| {
        let mut written = old.named_volumes().filter(|volume| !volume.read_only);
        let mount = written.find(|it| added.iter().any(|empty| empty.target == it.target))?;
        Some(format!(
            "if it replaces {}, it would not get the data at {}; {}",
            old.name,
            mount.target,
            mount_advice(mount)
        ))
    })
}

fn declares(paths: &[String], volume: &Volume) -> bool {
    paths
        .iter()
        .any(|path| Path::new(path) == Path::new(&volume.target))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Whether a service with the fields `more` may change its image. `before` and `after` are the
    /// images' `VOLUME` paths.
    fn is_accepted(more: &Value, before: Option<&str>, after: &str) -> bool {
        let paths = |text: &str| {
            text.split_whitespace()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let mut doc = more.clone();
        doc["image"] = "db".into();
        let parse =
            |known: &[Volume]| Component::parse_with(&"db".parse().unwrap(), &doc, known).unwrap();

        let known = undeclared_volumes(ClusterId(1), &parse(&[]), &paths(before.unwrap_or("")));
        let service = parse(&known.into_iter().map(volume).collect::<Vec<_>>());
        let change = Change {
            old: before.map(|_| service.clone()),
            ..creation(service)
        };
        let before = paths(before.unwrap_or(""));
        change
            .problem(ClusterId(1), &before, &paths(after))
            .is_none()
    }

    fn creation(new: Component) -> Change {
        Change {
            old: None,
            new,
            dropped: Vec::new(),
            is_shared: false,
            is_disposable: false,
        }
    }

    fn service(name: &str, doc: &Value, declared: &[Volume]) -> Component {
        Component::parse_with(&name.parse().unwrap(), doc, declared).unwrap()
    }

    #[test]
    fn a_new_service_succeeds_a_dropped_one_only_if_it_declares_the_path_of_its_data() {
        let data = volume(("/data".to_owned(), "cache.data".to_owned()));
        let change = Change {
            dropped: vec![service("cache", &json!({"image": "redis"}), &[data])],
            ..creation(service("new", &json!({"image": "valkey"}), &[]))
        };
        let problem = |path: &str| change.problem(ClusterId(1), &[], &[path.to_owned()]);

        assert_eq!(problem("/mail"), None);
        assert!(problem("/data").unwrap().contains("`name: cache.data`"));
    }

    #[test]
    fn a_volume_may_leave_only_a_path_that_the_image_does_not_declare() {
        let mounting =
            |mounts: &[&str]| service("db", &json!({"image": "db", "volumes": mounts}), &[]);
        for mounts in [&["data:/other"][..], &[]] {
            let change = Change {
                old: Some(mounting(&["data:/db"])),
                ..creation(mounting(mounts))
            };
            let paths = ["/db".to_owned()];

            assert_eq!(change.problem(ClusterId(1), &[], &[]), None);
            let problem = change.problem(ClusterId(1), &paths, &paths);
            assert!(problem.unwrap().contains("`name: data`"), "{mounts:?}");
        }
    }

    #[test]
    fn volumes_from_needs_a_mount_at_each_volume_of_the_image() {
        let doc = json!({"image": "db", "volumes": ["data:/data"]});
        let change = Change {
            is_shared: true,
            ..creation(service("db", &doc, &[]))
        };
        let problem = |path: &str| change.problem(ClusterId(1), &[], &[path.to_owned()]);

        assert_eq!(problem("/data"), None);
        assert!(problem("/wal").unwrap().contains("`VOLUME /wal`"));
    }

    #[test]
    fn replicas_need_a_mount_at_each_volume_of_their_image() {
        let tmpfs = json!({"type": "tmpfs", "target": "/data"});
        for (more, expected) in [
            (json!({}), true),
            (json!({"max": 2}), false),
            (json!({"min": 2}), false),
            (json!({"instances": {"global": true}}), false),
            (json!({"max": 2, "volumes": ["other:/other"]}), false),
            (json!({"max": 2, "volumes": ["data:/data"]}), true),
            (json!({"max": 2, "volumes": [tmpfs]}), true),
            (json!({"max": 2, "kind": "job"}), true),
        ] {
            for before in [None, Some(""), Some("/data")] {
                let found = is_accepted(&more, before, "/data/ /tmp");
                assert_eq!(found, expected, "{more} after {before:?}");
            }
            assert!(is_accepted(&more, Some("/data"), ""), "{more}");
        }
    }

    #[test]
    fn an_image_may_not_put_an_empty_volume_in_the_place_of_the_data() {
        let named = json!({"volumes": ["data:/db"]});
        for (more, before, after, expected) in [
            (&json!({}), Some(""), "/db", true),
            (&json!({}), Some("/db"), "/db /logs", true),
            (&json!({}), Some("/db"), "", true),
            (&json!({}), Some("/db/data"), "/db", true),
            (&json!({}), Some("/db"), "/db/data", false),
            (&json!({}), Some("/db"), "/var/db", false),
            (&named, None, "/db/data", true),
            (&named, Some("/db/data"), "/db/data", true),
            (&named, Some("/db"), "/db/data", false),
            (&named, Some("/db"), "/db /logs", true),
            (&named, Some("/db"), "/var/db", false),
            (&named, Some(""), "/logs", true),
        ] {
            let found = is_accepted(more, before, after);
            assert_eq!(found, expected, "{more}: {before:?} to {after}");
        }
    }
}
