//! `maelctl volume export` and `import`: transfer a volume's contents as a tar archive.

use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use maelstrom::admin::api::{ImportQuery, RestoreSelector};
use maelstrom::base::atomic_file::{self, Durability};
use tokio::io::AsyncRead;

use super::restore::{RestoreOptions, print_plan, show_result, wait_until_ready, watch};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::output::{bytes, transfer_bar};
use crate::{interrupt, names};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl volume export pgdata pgdata.tar\n  maelctl volume export pgdata | gzip > pgdata.tar.gz\n",
    after_help = "The archive is crash-consistent, like a snapshot: containers that write to the \
                  volume are briefly frozen."
)]
pub(crate) struct ExportArgs {
    /// Name of the volume
    #[arg(add = names::volumes())]
    volume: String,
    /// Output file, or `-` for stdout. An existing file is replaced only after the export completes
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Name or ID of the node (required if several nodes have a volume with this name)
    #[arg(long, value_name = "NODE", add = names::nodes())]
    on: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl volume import pgdata pgdata.tar\n  gunzip -c pgdata.tar.gz | maelctl volume import pgdata --yes\n",
    after_help = "Paths in the archive are relative to the root of the volume. Replacing an \
                  existing volume requires confirmation, takes a snapshot of the replaced data, and \
                  restarts the components that mount the volume. An invalid or truncated archive \
                  changes nothing."
)]
pub(crate) struct ImportArgs {
    /// Name of the volume
    #[arg(add = names::volumes())]
    volume: String,
    /// Uncompressed tar archive, or `-` for stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    options: RestoreOptions,
}

pub(crate) async fn export(args: &ExportArgs, context: &Context) -> Result<(), Failure> {
    let path = &args.file;
    let size = if path != Path::new("-") {
        // Renaming over a device or a pipe, such as /dev/null, would replace it with a regular file.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) || path.is_symlink() {
            let file = std::fs::File::create(path).map_err(write_failed)?;
            download(args, file, context).await?
        } else {
            let file = atomic_file::stage(path).map_err(write_failed)?;
            let downloaded = download(args, file.as_file(), context);
            let size = interrupt::detach_on_interrupt(downloaded, "no archive was written").await?;
            atomic_file::commit(file, path, Durability::Synced).map_err(write_failed)?;
            size
        }
    } else if context.terminal {
        return Err(Failure::usage("refusing to write an archive to a terminal")
            .hint("specify an output file, or redirect stdout"));
    } else {
        download(args, io::stdout(), context).await?
    };
    context.print_status(&format!(
        "volume {} exported ({})",
        args.volume,
        bytes(size)
    ));
    Ok(())
}

/// Writes the archive to `output`, and returns its size in bytes.
async fn download(
    args: &ExportArgs,
    mut output: impl Write,
    context: &Context,
) -> Result<u64, Failure> {
    context.print_status(&format!(
        "creating a consistent copy of volume {}",
        args.volume
    ));
    let mut body = context
        .client
        .export_volume(&args.volume, args.on.as_deref())
        .await?;
    let incomplete = |error| {
        Failure::new(Exit::Failure, format!("the archive is incomplete: {error}"))
            .hint("check `maelctl events` for the cause")
    };
    let bar = transfer_bar(None).with_message("exporting");
    while let Some(chunk) = body.next().await.map_err(incomplete)? {
        output.write_all(&chunk).map_err(write_failed)?;
        bar.inc(chunk.len() as u64);
    }
    output.flush().map_err(write_failed)?;
    Ok(bar.position())
}

fn write_failed(error: io::Error) -> Failure {
    Failure::new(Exit::Failure, format!("cannot write the archive: {error}"))
}

pub(crate) async fn import(args: &ImportArgs, context: &Context) -> Result<(), Failure> {
    let ImportArgs {
        volume,
        file,
        options,
    } = args;
    let (archive, size) = open(file).await?;
    let selector = RestoreSelector {
        volumes: vec![volume.clone()],
        node: options.on.clone(),
        import: true,
        force: options.force,
        ..RestoreSelector::default()
    };
    let plan = context.client.plan_restore(&selector).await?;
    print_plan(&plan, options, context);
    let volumes = plan.steps.iter().flat_map(|step| &step.volumes);
    let replace = volumes.clone().any(|volume| volume.from.is_some());
    if replace {
        context.require_confirmation(
            &format!("Overwrite the contents of volume {volume}?"),
            options.yes,
        )?;
    }
    let query = ImportQuery {
        node: plan.steps.first().map(|step| step.node_id.clone()),
        replace,
        force: options.force,
        no_snapshot: options.no_snapshot,
    };
    let bar = transfer_bar(size).with_message("uploading");
    let uploaded = bar.clone();
    let started = context
        .client
        .import_volume(volume, &query, archive, move |size| uploaded.inc(size))
        .await;
    bar.finish_and_clear();
    watch(started?, volumes, context).await?;
    show_result(&plan, "imported", context)?;
    wait_until_ready(&plan, options.wait, context).await
}

/// Opens an archive, and returns its size in bytes if it is a regular file.
async fn open(path: &Path) -> Result<(Box<dyn AsyncRead + Unpin + Send>, Option<u64>), Failure> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            return Err(
                Failure::usage("refusing to read an archive from a terminal")
                    .hint("specify an input file, or redirect stdin"),
            );
        }
        return Ok((Box::new(tokio::io::stdin()), None));
    }
    let failed = |error: io::Error| {
        Failure::new(
            Exit::Failure,
            format!("cannot read {}: {error}", path.display()),
        )
    };
    let file = tokio::fs::File::open(path).await.map_err(failed)?;
    let metadata = file.metadata().await.map_err(failed)?;
    if metadata.is_dir() {
        return Err(failed(io::ErrorKind::IsADirectory.into())
            .hint("to import a directory, pipe `tar -C DIRECTORY -c .` into this command"));
    }
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}
