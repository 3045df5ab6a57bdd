//! Turns the local paths that services can write into the seeds of their volumes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::BlobList;
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{LOCAL_SUFFIX, Project};
use maelstrom_model::component::SINGLE_FILE;
use maelstrom_model::seed::Seed;

use crate::context::Context;
use crate::exit::Failure;

/// Adds the seeds to the project's mounts and blobs. Returns a file that changed while it was archived.
/// With `keeps_deployed`, only new volumes get local files.
pub(super) async fn attach(
    name: &str,
    project: &mut Project,
    keeps_deployed: bool,
    context: &Context,
) -> Result<Option<PathBuf>, Failure> {
    if project.folders.is_empty() {
        return Ok(None);
    }

    let deployed = deployed_seeds(name, context).await?;
    // A file that this checkout lacks stays a file.
    let mut absent_files = project.folders.clone();
    absent_files.retain(|volume, tree| {
        !tree.path.exists() && deployed.get(volume).is_some_and(|seed| seed.1)
    });

    let mut modified = None;
    for (volume, tree) in &mut project.folders {
        let path = tree.path.display().to_string();
        if let Some(old) = volume
            .strip_suffix(LOCAL_SUFFIX)
            .filter(|old| deployed.contains_key(*old))
        {
            let problem = format!(
                "volume name conflict: volume {old} already stores the data of bind mount {path}, so a named volume cannot use that name"
            );
            return Err(Failure::other(problem)
                .hint("nothing was changed; rename the named volume in the Compose file"));
        }

        for (nested, is_file) in &mut tree.mount_points {
            *is_file |= absent_files.values().any(|absent| absent.path == *nested);
        }

        let failed = |error: std::io::Error| {
            Failure::other(format!("cannot upload {path}: {error}"))
                .hint("nothing was changed; rerun the command as a user with read access, or add the unreadable files to .maelignore")
        };
        let listing = tree.list().map_err(failed)?.into_volume();
        let (index, is_empty) = listing.index().map_err(failed)?;

        // The deployed seed stays if the local files add nothing to it, and the cluster still stores it.
        let lacks_data = |old: Seed| {
            if old.is_empty {
                !tree.path.exists()
            } else {
                is_empty && !tree.is_excluded()
            }
        };
        let seed = match deployed.get(volume).map(|seed| seed.0) {
            Some(old)
                if (keeps_deployed || old.index == index.digest || lacks_data(old))
                    && is_stored(old, context).await? =>
            {
                if is_empty && !old.is_empty {
                    context.print_status(&format!(
                        "note: {path} is missing or empty; the contents of volume {volume} are left unchanged"
                    ));
                }
                old
            }
            Some(_) | None => {
                let archive = listing.seed_archive(volume).map_err(failed)?;
                modified = modified.or_else(|| listing.modified().map(PathBuf::from));
                let seed = Seed {
                    index: index.digest,
                    archive: archive.digest,
                    is_empty,
                };
                project.blobs.extend([index, archive]);
                seed
            }
        };

        let components = project.spec.components.values_mut();
        let mounts = components
            .filter_map(|component| component.definition.get_mut("volumes")?.as_array_mut());
        for mount in mounts.flatten().filter(|mount| mount["source"] == *volume) {
            mount["seed"] = seed.to_string().into();
            if absent_files.contains_key(volume) {
                mount["options"] = SINGLE_FILE.into();
            }
        }
    }
    Ok(modified)
}

/// The current seed of each of a project's volumes, and whether it is a single file.
async fn deployed_seeds(
    name: &str,
    context: &Context,
) -> Result<BTreeMap<String, (Seed, bool)>, Failure> {
    let spec = match context.client.project_spec(name).await {
        Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => {
            return Ok(BTreeMap::new());
        }
        spec => spec?,
    };

    let mounts = spec
        .components
        .values()
        .filter_map(|component| component.definition["volumes"].as_array());
    let seeds = mounts.flatten().filter_map(|mount| {
        let volume = mount["source"].as_str()?;
        let seed = mount["seed"].as_str()?.parse().ok()?;
        Some((volume.to_owned(), (seed, mount["options"] == SINGLE_FILE)))
    });
    Ok(seeds.collect())
}

async fn is_stored(seed: Seed, context: &Context) -> Result<bool, Failure> {
    let blobs = [seed.index, seed.archive]
        .map(|digest| (digest.to_string(), 0))
        .into();
    match context.client.missing_blobs(&BlobList { blobs }).await {
        // A token that may only do a dry run cannot ask. A release checks its blobs anyway.
        Err(ClientError::Api(_)) => Ok(true),
        missing => Ok(missing?.blobs.is_empty()),
    }
}
