//! The rules for a node that is a guest on somebody's engine, as that of the demo is.
//!
//! An ordinary node adopts the volumes that a project names, and collects unused images. A guest
//! refuses whatever its cluster has not created, and leaves the removal of images to its caller.
//! Containers, volumes and networks name their cluster in a label. Images cannot, so the guest lists
//! them in a file.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use maelstrom_io::disk::on_disk;
use maelstrom_model::Component;
use maelstrom_model::component::{PullPolicy, Workload};
use maelstrom_model::failure::Phase;
use maelstrom_model::image::ImageRef;

use super::client::CallError;
use super::copier::EMPTY_IMAGE;
use super::create::{HOST, LABEL_CLUSTER};
use super::{ProjectNetworks, Shared, network};
use crate::RuntimeError;

/// See [`crate::Runtime::admit`].
pub(super) async fn admit(
    shared: &Arc<Shared>,
    components: &[Component],
) -> Result<(), RuntimeError> {
    let Some(image_list) = shared.guest_image_list.get() else {
        return Ok(());
    };

    // This comes first, because the images of a refused project have been built already.
    list_images(image_list.clone(), components).await?;

    let host = ProjectNetworks(Arc::clone(shared)).inventory().await?;
    for component in components {
        for volume in component.named_volumes() {
            check_volume(shared, &volume.source).await?;
        }

        let project = component.project.as_ref().map(ToString::to_string);
        for container in &host.containers {
            let is_of_project = project.is_some() && container.compose_project == project;
            if is_of_project || component.fixed_container_name() == Some(&container.name) {
                return Err(refusal("container", &container.name).into());
            }
        }

        let mut networks: Vec<_> = component.project_networks().into_keys().collect();
        let joined = component.network.as_deref();
        networks.extend(joined.filter(|name| ![HOST, "bridge", "none"].contains(name)));
        for network in &host.networks {
            if network.owner.is_none() && networks.contains(&&*network.name) {
                return Err(refusal("network", &network.name).into());
            }
        }
    }
    Ok(())
}

/// Fails if this node is a guest, and the volume is somebody else's. Precedes every use of a volume,
/// because one can appear after its project was admitted.
pub(super) async fn check_volume(shared: &Shared, name: &str) -> Result<(), CallError> {
    if shared.guest_image_list.get().is_none() {
        return Ok(());
    }

    let cluster = shared.owner.cluster.to_string();
    match shared.client.inspect_volume(name).await {
        Ok(volume) if volume.labels.get(LABEL_CLUSTER) == Some(&cluster) => Ok(()),
        Ok(_) => Err(refusal("volume", name)),
        Err(error) if error.is_missing() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Fails if this node is a guest, and the default network of containers is that of another cluster.
pub(super) async fn check_default_network(
    shared: &Shared,
    is_internal: bool,
) -> Result<(), CallError> {
    if shared.guest_image_list.get().is_none() {
        return Ok(());
    }

    let name = network::default_name(is_internal);
    let labels = match network::inspect(&shared.client, name).await {
        Ok(network) => network.labels.unwrap_or_default(),
        Err(error) if error.is_missing() => return Ok(()),
        Err(error) => return Err(error),
    };

    if labels.get(LABEL_CLUSTER) == Some(&shared.owner.cluster.to_string()) {
        return Ok(());
    }
    Err(CallError::other(format!(
        "Docker already has the network {name}, and the demo uses only what it has created; remove \
         it with `docker network rm {name}`, unless a node on this machine uses it"
    )))
}

fn refusal(kind: &str, name: &str) -> CallError {
    CallError::other(format!(
        "Docker already has the {kind} {name}, and the demo uses only what it has created; deploy \
         under another project name with `-p NAME`, or, if the Compose file sets that name, change it"
    ))
}

/// Appends the names that the images of `components` may get on the engine.
async fn list_images(path: PathBuf, components: &[Component]) -> Result<(), RuntimeError> {
    let mut names = format!("{EMPTY_IMAGE}\n");
    for component in components {
        let Workload::Image(image) = &component.workload else {
            continue;
        };

        if let Ok(reference) = ImageRef::parse(&image.resolved_reference()) {
            // Without a digest, the node pulls the tag itself.
            let pulled = reference.clone().kept();
            names += &format!("{}\n", pulled.unwrap_or_else(|| reference.listed()));
        }

        // `maelctl` has built an uploaded image on the same engine.
        if image.pull == PullPolicy::Cluster
            && let Ok(built) = ImageRef::parse(&image.reference)
        {
            names += &format!("{}\n", built.listed());
        }
    }

    let append = move || {
        let mut file = File::options().append(true).create(true).open(path)?;
        file.write_all(names.as_bytes())
    };
    let appended = on_disk(append).await.ok_or_else(super::panicked)?;
    appended.map_err(|error| {
        RuntimeError::new(Phase::Pull, format!("cannot record the images: {error}"))
    })
}
