//! Daemon entry point: flags, configuration and exit code. Everything else is in `maelstrom-daemon`.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for a terminal prints"
)]

mod cli;
mod demo;
#[cfg(test)]
mod docs;
mod hello;
#[path = "../man.rs"]
mod man;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser as _};
use maelstrom_daemon::{DaemonError, IdentityError, ServeError};
use maelstrom_runtime::docker::run_thaw_watchdog;

use cli::{Cli, Command};

/// Returns freed memory to the kernel within seconds, whereas glibc keeps most of the peak resident
/// after a burst of connections. Configured in `.cargo/config.toml`.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exit code used when the data directory is a clone of another node's. The systemd unit does not
/// restart the daemon after this code.
const EXIT_CLONED_DATA_DIR: u8 = 78;

/// Exit code of `join` when no node responds. `maelctl node add` reads it.
const EXIT_NO_MEMBER: u8 = 69;

/// Environment variable through which a shell requests completions.
const COMPLETE_ENV_VAR: &str = "MAELSTROMD_COMPLETE";

fn main() -> ExitCode {
    let is_exec = std::env::args_os()
        .nth(1)
        .is_some_and(|first| maelstrom_supervisor::exec::is_role(&first));
    if is_exec || std::env::var_os(maelstrom_supervisor::VARIABLE).is_some() {
        // Act as a job's supervisor, in place of the standalone binary.
        return maelstrom_supervisor::run(std::env::args_os().skip(1));
    }

    // Descriptors inherited from a start script (`flock`, `exec 7<file`) must not leak to instances.
    close_fds::set_fds_cloexec(3, &[]);
    clap_complete::CompleteEnv::with_factory(Cli::command)
        .var(COMPLETE_ENV_VAR)
        .completer("maelstromd")
        .complete();

    if let Some(dir) = std::env::var_os(man::OUTPUT_DIR_ENV) {
        let written = man::generate(Cli::command(), dir.as_ref());
        written.unwrap_or_else(|error| clap::Error::from(error).exit());
        return ExitCode::SUCCESS;
    }

    let cli = Cli::parse();
    let result = match cli.command {
        Command::Hello => return hello::run(),
        Command::Version => {
            println!("maelstromd {}", env!("CARGO_PKG_VERSION"));
            return ExitCode::SUCCESS;
        }
        Command::Serve(flags) => serve(flags).map_err(anyhow::Error::from),
        Command::StartDetached { words } => maelstrom_daemon::start_detached(&words)
            .map(|id| println!("{id}"))
            .context("cannot execute the new maelstromd binary"),
        Command::Guard { config, file } => maelstrom_daemon::fencing::run_watchdog(&config, &file)
            .context("cannot enforce the lease"),
        Command::Thaw { budget, controls } => {
            run_thaw_watchdog(Duration::from_millis(budget), &controls);
            return ExitCode::SUCCESS;
        }
        Command::Demo(flags) => demo::run(&flags),
        Command::Restore(flags) => restore(&flags),
        Command::Token(flags) => token(&flags),
        Command::Join(flags) => join(&flags),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(&error),
    }
}

fn serve(flags: cli::Serve) -> Result<(), ServeError> {
    let mut config = flags
        .settings
        .resolve(flags.config.as_deref())
        .unwrap_or_else(|error| error.exit());
    config.guest_image_list = flags.guest;
    if flags.end_with_parent {
        end_with_parent();
    }

    // Without this thread, an idle node keeps its freed memory. It is not enabled at build
    // time, because this binary must be single-threaded when it acts as a supervisor.
    #[cfg(feature = "jemalloc")]
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        eprintln!("warning: cannot start jemalloc's background thread: {error}");
    }

    if flags.check {
        maelstrom_daemon::check(&config)
    } else {
        maelstrom_daemon::serve(config)
    }
}

/// Prints an error, and returns its exit code.
fn report(error: &anyhow::Error) -> ExitCode {
    eprintln!("error: {}", format_error_chain(error));

    if let Some(ServeError::Daemon(DaemonError::ClonedDataDir { .. })) = error.downcast_ref() {
        EXIT_CLONED_DATA_DIR.into()
    } else if let Some(DaemonError::Identity(IdentityError::NoMember(_))) = error.downcast_ref() {
        EXIT_NO_MEMBER.into()
    } else {
        ExitCode::FAILURE
    }
}

/// Formats an error and its causes on one line, omitting causes whose text is already included.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error
        .chain()
        .map(ToString::to_string)
        .filter(|cause| !cause.is_empty())
    {
        if !text.contains(&cause) {
            let colon = if text.is_empty() { "" } else { ": " };
            text.push_str(&format!("{colon}{cause}"));
        }
    }
    text
}

/// Restores a backup as a new node.
fn restore(flags: &cli::Restore) -> anyhow::Result<()> {
    let cli::Restore {
        file,
        key_file,
        at,
        data_dir,
    } = flags;
    let url = file.to_string_lossy();
    if let Some(key_file) = key_file {
        eprintln!("downloading the cluster state, images and uploaded files");
        let (restored, time) =
            maelstrom_daemon::restore_offsite(&url, key_file, at.as_deref(), data_dir)?;
        println!(
            "restored components ({}), event sources ({}), images and files as of {time:.0}
Next steps:
  1. Start the node: `systemctl start maelstrom`, or `maelstromd serve --data-dir {}`
  2. Join any other hosts, each with an empty data directory: `maelstromd join`
  3. Restore the volumes: `maelctl volume restore --all`
  4. Unless this is a test restore, resume backups: `maelctl backup put URL --recovery-file FILE`, with the file that you passed to --key-file",
            restored.components,
            restored.sources,
            data_dir.display()
        );
        return Ok(());
    }

    if url.contains(':') && !file.exists() {
        anyhow::bail!(
            "backup file not found; to restore from an off-site backup repository, pass its recovery file with --key-file"
        );
    }
    let restored = maelstrom_daemon::restore(file, data_dir)?;
    println!(
        "restored components ({}) and event sources ({}) to {dir}; the backup contains no volume \
         data. To inspect the restored state with schedules and queues disabled, run \
         `maelstromd serve --data-dir {dir} --isolated`. Without --isolated, the node starts as a \
         new member of the original cluster",
        restored.components,
        restored.sources,
        dir = data_dir.display()
    );
    Ok(())
}

/// Joins a cluster with the token on standard input.
fn join(flags: &cli::Join) -> anyhow::Result<()> {
    if std::io::stdin().is_terminal() {
        eprint!("Paste a join token (run `maelstromd token` on an existing node): ");
    }
    let mut line = String::new();
    std::io::stdin()
        .read_line(&mut line)
        .context("cannot read the join token")?;

    if maelstrom_daemon::join(&flags.data_dir, &line.parse()?, &flags.seeds)? {
        println!("the node has joined the cluster; list the nodes with `maelctl node ls`")
    } else {
        println!(
            "the node will join the cluster when it starts; run `maelstromd serve --data-dir {}`",
            flags.data_dir.display()
        )
    }
    Ok(())
}

/// Prints a join token.
fn token(flags: &cli::Token) -> anyhow::Result<()> {
    if flags.new {
        println!("{}", maelstrom_daemon::new_token(flags.seeds.clone())?);
        return Ok(());
    }

    let mut token = match maelstrom_daemon::token(&flags.data_dir, flags.life, flags.once) {
        Err(DaemonError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            anyhow::bail!(
                "no node data found in {}: start a node with `maelstromd serve`, or set --data-dir to an \
                 existing data directory",
                flags.data_dir.display()
            );
        }
        token => token?,
    };

    if !flags.seeds.is_empty() {
        token.seeds.clone_from(&flags.seeds);
    }
    println!("{token}");
    Ok(())
}

/// Requests SIGTERM from the kernel when the parent exits.
fn end_with_parent() {
    use rustix::process::{Signal, set_parent_process_death_signal};
    if let Err(error) = set_parent_process_death_signal(Some(Signal::TERM)) {
        eprintln!("warning: this node may keep running after the demo exits: {error}");
    }
}
