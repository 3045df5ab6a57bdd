//! `maelctl cp`: copies files to and from an instance over an exec session, like `docker cp`.

use std::io;

use maelstrom_model::instance::InstanceState;
use maelstrom_session::file_copy::{Destination, pack, root_name};
use maelstrom_session::{Exec, FileCopy};
use tokio::task::spawn_blocking;

use super::exec::session;
use crate::context::Context;
use crate::exit::Failure;
use crate::targets;

const EXAMPLES: &str = "\
Examples:
  maelctl cp shop-db:/tmp/dump.sql .
  maelctl cp ./images/. shop-web:/app/uploads
  maelctl cp shop-web:/app/uploads - | gzip > uploads.tar.gz
";

const AFTER_HELP: &str = "\
    NAME is a component, or an instance ID from `maelctl ps`. Only one instance is affected, and \
    files outside its volumes are lost when it is replaced. Paths work as in `docker cp`: the source \
    is copied into the destination if that is a directory, `DIR/.` copies the contents of a \
    directory, and `-` streams a tar archive. The image needs neither tar nor a shell.";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// NAME:PATH, a local path, or `-` for stdin
    source: String,
    /// NAME:PATH, a local path, or `-` for stdout
    destination: String,
    /// Keep the user and group IDs of the files
    #[arg(short, long)]
    archive: bool,
    /// Follow the source if it is a symlink
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// User that reads or owns the files in the container [default: root, or the container's user
    /// if it drops the capability DAC_OVERRIDE]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Use a temporary instance, to reach the volumes of a component that is not running
    #[arg(long)]
    new: bool,
}

/// Splits `NAME:PATH`. A local path with a colon must start with `./` or `/`.
fn remote(argument: &str) -> Option<(String, String)> {
    let (name, path) = argument.split_once(':')?;
    let path = if path.is_empty() { "." } else { path };
    // The dots of `./a:b` would pass for those of a service's name.
    let name = targets::name(name)
        .ok()
        .filter(|_| !name.starts_with('.'))?;
    Some((name, path.to_owned()))
}

/// Replaces the name of a component that has several instances with one of their IDs, and says so.
async fn choose_replica(name: &mut String, context: &Context) -> Result<(), Failure> {
    let mut instances = context.client.instances(None).await?.items;
    instances.retain(|it| it.component == *name && it.state == InstanceState::Ready);

    if let [first, others @ ..] = &instances[..]
        && !others.is_empty()
    {
        let others: Vec<_> = others.iter().map(|it| it.id.as_str()).collect();
        context.warn_all([format!(
            "copying only to {}; to reach another replica, name it: {}",
            first.id,
            others.join(", ")
        )]);
        name.clone_from(&first.id);
    }
    Ok(())
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let Args {
        source,
        destination,
        archive: keep_owners,
        follow_link,
        user,
        new,
    } = args;
    let exec = |copy| Exec {
        copy: Some(copy),
        user,
        new,
        ..Exec::default()
    };
    let failed = |error: io::Error| Failure::other(format!("copy failed: {error}"));
    let (reader, writer) = io::pipe().map_err(failed)?;

    let mut from = remote(&source);
    let mut to = remote(&destination);
    for (name, _) in from.iter_mut().chain(&mut to) {
        targets::expand([name], context).await?;
    }
    if let Some((name, _)) = to.as_mut().filter(|_| !new) {
        choose_replica(name, context).await?;
    }

    let mut local = None;
    let code = match (from, to) {
        (Some((instance, path)), None) => {
            let name = root_name(&path).to_owned();
            let exec = exec(FileCopy::Download { path, follow_link });
            let input = None::<io::Stdin>;
            if destination != "-" {
                local = Some(spawn_blocking(move || {
                    Destination {
                        path: &destination,
                        name: &name,
                        keep_owners,
                        is_local: true,
                    }
                    .unpack(reader)
                }));
                session(&instance, exec, input, writer, context).await
            } else if context.terminal {
                return Err(Failure::usage("refusing to write an archive to a terminal")
                    .hint("specify a destination path, or redirect stdout"));
            } else {
                session(&instance, exec, input, io::stdout(), context).await
            }
        }
        (None, Some((instance, path))) if source == "-" => {
            let exec = exec(FileCopy::Upload {
                path,
                name: String::new(),
                keep_owners,
            });
            session(&instance, exec, Some(io::stdin()), io::sink(), context).await
        }
        (None, Some((instance, path))) => {
            let exec = exec(FileCopy::Upload {
                path,
                name: root_name(&source).to_owned(),
                keep_owners,
            });
            local = Some(spawn_blocking(move || pack(&source, follow_link, writer)));
            session(&instance, exec, Some(reader), io::sink(), context).await
        }
        (Some(_), Some(_)) | (None, None) => {
            return Err(Failure::usage(
                "one path must be local and the other must be remote (NAME:PATH)",
            ));
        }
    };

    let local = match local {
        Some(task) => task.await.unwrap_or_else(|error| Err(error.into())),
        None => Ok(()),
    };

    // A broken pipe only follows from the remote failure, so it is not reported as the cause.
    match (code?, local) {
        (0, local) => local.map_err(failed),
        (_, Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(failed(error)),
        (code, _) => Err(Failure::other("the copy did not complete").with_code(code)),
    }
}
