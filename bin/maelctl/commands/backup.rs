//! `maelctl backup`: manages the off-site backup, or saves the cluster state to a file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Subcommand;
use maelstrom_admin::api::{OffsiteSpec, OffsiteTaskView, RecoveryFile};
use maelstrom_admin::client::ClientError;
use maelstrom_sys::atomic_file;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::{DetailView, optional};
use crate::wait::operation::watch;

mod file;

const PUT_EXAMPLES: &str = "\
Examples:
  maelctl backup put sftp:backup@nas:/srv/maelstrom --recovery-file recovery.json
  maelctl backup put s3:HOST/BUCKET --cfg AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY --recovery-file r
";

const PUT_AFTER_HELP: &str = "\
    Off-site backups contain volume snapshots, the cluster state, and uploaded images and files. Every \
    node needs access to the repository. Store the recovery file securely outside the cluster, \
    because the backup cannot be decrypted without that file. If you switch to another repository, \
    the cluster can no longer restore snapshots from the previous repository.";

const RUN_EXAMPLES: &str = "\
Examples:
  maelctl backup run
  maelctl backup run --file maelstrom.backup
  maelctl backup run --file - | age -r KEY > maelstrom.backup.age
";

const RUN_AFTER_HELP: &str = "\
    A backup file contains the components, event sources, configuration values, secrets and cron \
    history of the whole cluster, but no volume data, images or logs. Store it securely, because \
    anyone who has it can join the cluster and read its secrets. To restore it, run \
    `maelstromd restore FILE`.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl backup show\n  maelctl backup run\n",
    disable_help_subcommand = true
)]
pub(crate) enum BackupCommand {
    /// Set the restic repository for off-site backups, and create it if necessary
    #[command(before_help = PUT_EXAMPLES, after_help = PUT_AFTER_HELP)]
    Put(PutArgs),
    /// Show the age of the off-site backup and any errors
    #[command(before_help = "Examples:\n  maelctl backup show\n")]
    Show,
    /// Back up all volumes and the cluster state now, and fail if the backup is incomplete
    #[command(before_help = RUN_EXAMPLES, after_help = RUN_AFTER_HELP)]
    Run {
        /// Save only the cluster state, to this file or to stdout with `-`. An existing file is
        /// replaced only after the backup completes
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Stop off-site backups. The repository keeps its contents, but this cluster can no longer restore
    /// snapshots from it
    #[command(before_help = "Examples:\n  maelctl backup rm\n")]
    Rm(Confirmation),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    /// Repository address, such as `s3:HOST/BUCKET` or `sftp:USER@HOST:/PATH`
    url: String,
    /// Secret with a storage credential, named like restic's environment variable (repeatable). The
    /// value is copied, so you can remove the secret afterward
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    cfg: Vec<String>,
    /// File with the repository's address and password. A missing file is created with a random
    /// password. An existing repository requires its original file
    #[arg(long, value_name = "FILE")]
    recovery_file: PathBuf,
}

pub(crate) async fn run(command: BackupCommand, context: &Context) -> Result<(), Failure> {
    match command {
        BackupCommand::Put(args) => put(args, context).await,
        BackupCommand::Show => show(context).await,
        BackupCommand::Run { file: Some(path) } => file::run(&path, context).await,
        BackupCommand::Run { file: None } => {
            watch(context, context.client.run_offsite().await?).await?;
            show(context).await
        }
        BackupCommand::Rm(confirm) => {
            context.require_confirmation("Stop off-site backups?", confirm.yes)?;
            let view = context.client.delete_offsite().await?;
            let text = format!(
                "off-site backup disabled; existing backups remain in {}",
                view.url
            );
            context.show(&view, &view.url, text)
        }
    }
}

async fn put(args: PutArgs, context: &Context) -> Result<(), Failure> {
    let path = args.recovery_file.display();
    let (file, is_new) = read_or_create(&args.recovery_file, &args.url).map_err(|error| {
        Failure::other(format!("cannot use {path} as a recovery file: {error}"))
    })?;

    let spec = OffsiteSpec {
        url: args.url,
        password: file.password,
        cfg: args.cfg,
    };
    let result = context.client.put_offsite(&spec).await;

    // After any other error, a repository may exist that only this password opens.
    let is_rejected = matches!(&result, Err(ClientError::Unreachable { .. }))
        || matches!(&result, Err(ClientError::Api(error)) if error.code.status().is_client_error());
    if is_new && is_rejected {
        let _ = fs::remove_file(&args.recovery_file);
    }
    let view = result?;

    if file.url != spec.url {
        context.print_status(&format!(
            "warning: recovery file {path} names a different backup repository; set its `url` field \
             to the new repository, so that you can find the backups after a disaster"
        ));
    }
    let text = format!(
        "off-site backups configured with repository {}\nStore {path} and the storage credentials outside the cluster: disaster \
         recovery requires both.\nRun `maelctl backup run` to make a complete backup now.",
        view.url
    );
    context.show(&view, &view.url, text)
}

/// Returns the recovery file and whether it is new. A new file is durable on return.
fn read_or_create(path: &Path, url: &str) -> io::Result<(RecoveryFile, bool)> {
    if path.try_exists()? {
        return Ok((serde_json::from_slice(&fs::read(path)?)?, false));
    }

    let mut password = [0; 32];
    SystemRandom::new()
        .fill(&mut password)
        .map_err(|_| io::Error::other("failed to generate random bytes"))?;
    let file = RecoveryFile {
        url: url.to_owned(),
        password: hex::encode(password),
    };

    let text = serde_json::to_string_pretty(&file)? + "\n";
    atomic_file::create_new(path, text.as_bytes())?;
    Ok((file, true))
}

async fn show(context: &Context) -> Result<(), Failure> {
    let view = context.client.offsite().await?;
    let describe = |task: &OffsiteTaskView| {
        let age = task
            .succeeded_at
            .as_ref()
            .map(|at| format!("{} ago", context.ago(at)));
        let error = task.error.as_ref().map(|error| format!("; error: {error}"));
        format!("{}{}", age.as_deref().unwrap_or("never"), optional(error))
    };

    let mut details = DetailView::default();
    details
        .field("repository", &view.url)
        .field("credentials", view.cfg.join(", "))
        .field("problem", optional(view.problem.as_ref()))
        .field("cluster state", describe(&view.state));
    for (name, volume) in &view.volumes {
        details.field(&format!("volume {name}"), describe(volume));
    }
    details
        .field("pruned", describe(&view.prune))
        .field("checked", describe(&view.check));
    context.show(&view, &view.url, details)
}
