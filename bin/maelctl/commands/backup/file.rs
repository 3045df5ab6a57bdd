//! `maelctl backup run --file`: saves the cluster state to a file.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;

use maelstrom_admin::client::BodyStream;
use maelstrom_model::blob::Digest;
use maelstrom_sys::atomic_file::{self, Durability};

use crate::context::Context;
use crate::exit::Failure;

pub(super) async fn run(path: &Path, context: &Context) -> Result<(), Failure> {
    let is_stdout = path == Path::new("-");
    if is_stdout && context.terminal {
        return Err(Failure::usage(
            "refusing to write a backup to a terminal: backups are binary and contain secrets",
        )
        .hint("specify an output file, or redirect stdout"));
    }

    let mut body = context.client.backup().await?;
    if is_stdout {
        while let Some(part) = body.next().await? {
            context.data(&part)?;
        }
    } else {
        save(&mut body, path).await?;
    }

    // The backup has no volume data, so name the volumes that it leaves out.
    let components = context.client.components().await?;
    let distinct: BTreeSet<&str> = components
        .items
        .iter()
        .flat_map(|component| {
            let volumes = component.definition["volumes"]
                .as_array()
                .into_iter()
                .flatten();
            volumes.filter_map(|volume| volume["source"].as_str())
        })
        // Uploaded files are mounted by digest.
        .filter(|source| source.parse::<Digest>().is_err())
        .collect();
    let volumes: Vec<&str> = distinct.into_iter().collect();
    let without = if volumes.is_empty() {
        String::new()
    } else {
        format!(
            "; not included: the data in volumes {} (use `maelctl backup put` to back up named volumes)",
            volumes.join(", ")
        )
    };

    context.print_status(&format!(
        "backed up the component definitions ({} total), event sources, settings and secrets{without}",
        components.items.len()
    ));
    Ok(())
}

/// Writes the file atomically, with mode 0600.
async fn save(body: &mut BodyStream, path: &Path) -> Result<(), Failure> {
    let failed =
        |error: io::Error| Failure::other(format!("cannot write {}: {error}", path.display()));
    let file = atomic_file::stage(path).map_err(failed)?;
    while let Some(part) = body.next().await? {
        file.as_file().write_all(&part).map_err(failed)?;
    }
    atomic_file::commit(file, path, Durability::Synced).map_err(failed)
}
