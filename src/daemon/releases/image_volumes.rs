//! Fails a release whose image has a `VOLUME` that would lose or hide data.
//!
//! Only a node that has an image knows its `VOLUME` paths, so this follows the pull, which precedes the
//! first change of a release. Instances that start outside a release are never refused.

use std::path::Path;

use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_model::Component;
use maelstrom_model::component::Volume;
use maelstrom_registry::rows::image_volumes::volume;
use maelstrom_runtime::docker::undeclared_volumes;

use crate::agent::rpc::ListImageVolumes;
use crate::context::Context;

/// Checks the image of `new`, which `node` has pulled.
pub(super) async fn check(context: &Context, node: NodeId, new: &Component) -> Result<(), String> {
    if !new.keeps_image_volumes() {
        return Ok(());
    }

    let request = ListImageVolumes(new.name.clone(), new.to_doc());
    let paths = match context.cluster.call(node, &request).await {
        Ok(paths) => paths,
        // An older node cannot answer, and releases must go on during an upgrade.
        Err(error) => {
            tracing::info!(component = %new.name, %error, "cannot check the volumes of an image");
            return Ok(());
        }
    };

    let definitions = context.catalog.read();
    let old = definitions.component(&new.name).map(|entry| &*entry.value);
    match problem(context.catalog.cluster_key.cluster, old, new, &paths) {
        Some(problem) => Err(format!(
            "{problem}; to deploy it as it is, add `--allow-empty`"
        )),
        None => Ok(()),
    }
}

/// What goes wrong if `new` replaces `old` with an image that declares `paths`, and the remedy.
fn problem(
    cluster: ClusterId,
    old: Option<&Component>,
    new: &Component,
    paths: &[String],
) -> Option<String> {
    let added = undeclared_volumes(cluster, new, paths);
    let added: Vec<_> = added.into_iter().map(volume).collect();
    let is_declared = |volume: &&Volume| {
        let mut declared = paths.iter();
        declared.any(|path| Path::new(path) == Path::new(&volume.target))
    };

    // A volume lowers the default of the maximum instance count.
    let all = [&new.image_volumes[..], &added].concat();
    let new = Component::parse_stored(&new.name, &new.to_doc(), &all).ok()?;
    if let Some(Volume { target, .. }) = new.per_replica_image_volumes().find(is_declared) {
        return Some(format!(
            "its image has `VOLUME {target}`, whose files replicas lose at each update; mount a named volume there to keep them, or a tmpfs if they are disposable"
        ));
    }

    let old = old?;
    let is_within =
        |inner: &Volume, outer: &str| Path::new(&inner.target).starts_with(Path::new(outer));
    let kept = || {
        let written = old.named_volumes().filter(|volume| !volume.read_only);
        written.filter(|volume| new.named_volumes().any(|it| it.source == volume.source))
    };
    // A `VOLUME` that has moved up still contains the volume with the data.
    let abandoned = kept().find(|volume| {
        old.persistent_image_volumes().any(|it| it == *volume)
            && !paths.iter().any(|path| is_within(volume, path))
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
        let old = before.map(|_| &service);
        problem(ClusterId(1), old, &service, &paths(after)).is_none()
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
        ] {
            let found = is_accepted(more, before, after);
            assert_eq!(found, expected, "{more}: {before:?} to {after}");
        }
    }
}
