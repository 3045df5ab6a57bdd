//! Postgres's online backup, which lets its tables be copied while it runs.
//!
//! Between the start and the end of a backup, Postgres logs each page that it changes in full. So a copy of
//! the tables from that time may be torn, and becomes consistent with any later state of the log. The rest
//! of the volume is frozen like any other, and a restored server replays the log up to that instant.
//!
//! The backup, and the temporary replication slot that keeps its log, belong to one `psql` session. Both end
//! with its input, also if the daemon is killed.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use futures_util::{Stream, StreamExt as _};
use maelstrom_model::reason::{ProgramOutput, Reason};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::docker::client::SHORT_TIMEOUT;
use crate::docker::{Shared, volumes};
use crate::volume::postgres::DataDirectory;
use crate::volume::staging::Staging;
use crate::volume::{CopyError, blocking};

/// Connects as the superuser of the official image, whose variables `docker exec` passes on.
const PSQL: &str = r#"
[ -z "$POSTGRES_USER_FILE" ] || POSTGRES_USER=$(cat "$POSTGRES_USER_FILE")
[ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
export PGUSER="${POSTGRES_USER:-${PGUSER:-postgres}}" PGPASSWORD="${POSTGRES_PASSWORD:-$PGPASSWORD}"
PGAPPNAME=maelstrom-snapshot exec psql -XAtqw -v ON_ERROR_STOP=1 -h "$1" -p "$2" -d postgres"#;

const NO_TIMEOUTS: &str = "count(set_config(name, '0', false)) from pg_settings \
    where name in ('statement_timeout', 'idle_session_timeout', 'transaction_timeout')";

/// Timeouts for a query, and for the one that waits for a checkpoint.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_mins(15);

/// The limit for what `psql` prints, in bytes.
const OUTPUT_MAX: usize = 64 << 10;

/// Why a Postgres is paused for the whole copy after all.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}")]
    Unsuitable(&'static str),
    #[error("psql failed in its container")]
    Session(ProgramOutput),
    #[error(transparent)]
    Copy(#[from] CopyError),
}

impl From<Refusal> for Reason {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            Refusal::Session(output) => Self::new(text, output),
            Refusal::Unsuitable(_) | Refusal::Copy(_) => text.into(),
        }
    }
}

/// A backup that has begun.
pub(super) struct OnlineBackup {
    pub(super) directory: DataDirectory,
    /// The mutex is never locked, and only makes a backup `Sync`.
    session: Mutex<Session>,
    slot: String,
    /// `pg_control` from before the tables were copied. With it, the copy recovers even without its label,
    /// which some entrypoints and operators delete.
    control: Vec<u8>,
    label: Vec<u8>,
}

impl OnlineBackup {
    /// Begins the backup of a `directory` in `volume`, in the container that runs its server.
    pub(super) async fn start(
        shared: &Shared,
        volume: &str,
        directory: DataDirectory,
    ) -> Result<Self, Refusal> {
        let checked = directory.clone();
        if let Some(obstacle) = blocking(move |_| checked.obstacle()).await? {
            return Err(Refusal::Unsuitable(obstacle));
        }

        let names = [volume.to_owned()];
        let writers = volumes::writers(&shared.client, shared.owner.cluster, &names).await;
        let mut refusal = Refusal::Unsuitable("no service runs it");
        for writer in writers.map_err(CopyError::from)? {
            if !writer.is_foreign {
                match Self::start_in(shared, &writer.container, directory.clone()).await {
                    Ok(backup) => return Ok(backup),
                    Err(error) => refusal = error,
                }
            }
        }
        Err(refusal)
    }

    async fn start_in(
        shared: &Shared,
        container: &str,
        directory: DataDirectory,
    ) -> Result<Self, Refusal> {
        let mut session = Session::open(shared, container, &directory).await?;
        session.select(NO_TIMEOUTS, QUERY_TIMEOUT).await?;
        if session.select("pg_is_in_recovery()", QUERY_TIMEOUT).await? != "f" {
            return Err(Refusal::Unsuitable("it is a standby"));
        }

        // The slot also proves that the session has reached the server of this directory.
        let slot = format!("maelstrom_{:016x}", fastrand::u64(..));
        let create = format!("pg_create_physical_replication_slot('{slot}', true, true)");
        session.select(&create, QUERY_TIMEOUT).await?;
        let (checked, name) = (directory.clone(), slot.clone());
        if !blocking(move |_| Ok(checked.has_slot(&name)?)).await? {
            return Err(Refusal::Unsuitable("psql reaches another server"));
        }

        let start = match directory.major_version {
            15.. => "pg_backup_start('maelstrom', true)",
            _ => "pg_start_backup('maelstrom', true, false)",
        };
        session.select(start, CHECKPOINT_TIMEOUT).await?;

        let read = directory.clone();
        let control = blocking(move |_| Ok(read.read_control()?)).await?;
        Ok(Self {
            directory,
            session: Mutex::new(session),
            slot,
            control,
            label: Vec::new(),
        })
    }

    /// Ends the backup once the tables are copied. The slot keeps the log from then on.
    pub(super) async fn stop(&mut self) -> Result<(), Refusal> {
        let stop = match self.directory.major_version {
            15.. => "pg_backup_stop(false)",
            _ => "pg_stop_backup(false, false)",
        };
        let query = format!("encode(convert_to(labelfile, 'UTF8'), 'hex') from {stop}");
        let label = self.session.get_mut().select(&query, QUERY_TIMEOUT).await?;
        self.label = hex::decode(&label).map_err(|_| session_error(&label))?;
        Ok(())
    }

    /// Checks that the server has kept its whole log since the start. Call it once the log is copied.
    pub(super) async fn confirm(&mut self) -> Result<(), Refusal> {
        let slot = &self.slot;
        let query =
            format!("count(restart_lsn) from pg_replication_slots where slot_name = '{slot}'");
        if self.session.get_mut().select(&query, QUERY_TIMEOUT).await? != "1" {
            return Err(Refusal::Unsuitable(
                "it has dropped a part of its log; raise max_slot_wal_keep_size",
            ));
        }
        Ok(())
    }

    /// Makes a copy of the volume start its recovery where the backup began.
    pub(super) fn complete(self, copy: &mut Staging) -> io::Result<()> {
        let control = self.directory.control_file();
        copy.overlay(&control, &control, &self.control)?;
        copy.overlay(&self.directory.label_file(), &control, &self.label)
    }
}

type Output = Pin<Box<dyn Stream<Item = Result<LogOutput, bollard::errors::Error>> + Send>>;

struct Session {
    input: Pin<Box<dyn AsyncWrite + Send>>,
    output: Output,
}

impl Session {
    async fn open(
        shared: &Shared,
        container: &str,
        directory: &DataDirectory,
    ) -> Result<Self, Refusal> {
        let command = ["sh", "-c", PSQL, "sh", &directory.host, &directory.port];
        let (user, group) = directory.owner;
        let config = ExecConfig {
            cmd: Some(command.map(str::to_owned).into()),
            user: Some(format!("{user}:{group}")),
            working_dir: Some("/".to_owned()),
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..ExecConfig::default()
        };

        let started = shared.client.call("exec", SHORT_TIMEOUT, async |docker| {
            let created = docker.create_exec(container, config).await?;
            docker.start_exec(&created.id, None).await
        });
        match started.await.map_err(CopyError::from)? {
            StartExecResults::Attached { output, input } => Ok(Self { input, output }),
            StartExecResults::Detached => Err(Refusal::Unsuitable("Docker cannot run psql")),
        }
    }

    /// Runs a `SELECT` that returns one line.
    async fn select(&mut self, query: &str, limit: Duration) -> Result<String, Refusal> {
        let exchange = async {
            // If `psql` has exited, its output says why.
            _ = self
                .input
                .write_all(format!("select {query};\n").as_bytes())
                .await;
            _ = self.input.flush().await;

            let (mut line, mut errors) = (Vec::new(), Vec::new());
            while line.len() + errors.len() < OUTPUT_MAX
                && let Some(Ok(chunk)) = self.output.next().await
            {
                match chunk {
                    LogOutput::StdErr { message } => errors.extend(message),
                    LogOutput::StdOut { message }
                    | LogOutput::StdIn { message }
                    | LogOutput::Console { message } => line.extend(message),
                }
                // Docker reports a program that it cannot start on stdout, and ends that with CR LF.
                if line.ends_with(b"\n") && !line.ends_with(b"\r\n") {
                    return Ok(String::from_utf8_lossy(line.trim_ascii()).into_owned());
                }
            }
            Err(session_error(&String::from_utf8_lossy(
                &[errors, line].concat(),
            )))
        };
        let result = tokio::time::timeout(limit, exchange).await;
        result.unwrap_or(Err(Refusal::Unsuitable("it did not answer in time")))
    }
}

fn session_error(output: &str) -> Refusal {
    Refusal::Session(ProgramOutput::new(output.trim_start().lines().take(1)))
}
