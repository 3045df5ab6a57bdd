//! Exchanges a join token for the cluster secret, at first startup or in `maelstromd join`.
//!
//! A daemon may hold the store open, so the command writes the secret to a file that the next
//! startup consumes.

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use maelstrom_base::id::ClusterId;
use maelstrom_base::time::Backoff;
use maelstrom_catalog::store::Store;
use maelstrom_transport::join::{AnyToken, JoinError, JoinToken};
use maelstrom_transport::token::{Secret, Token};
use rustix::io::Errno;
use rustix::process::{Pid, Signal};

use super::join_token::{self, TOKEN_FILE};
use crate::error::{DaemonError, IdentityError, JOIN_FAILURE_HINT};

/// File in the data directory written by `maelstromd join`.
const JOINED_FILE: &str = "joined";

/// Total time to retry the seeds. The node then exits with a visible error, and the service manager
/// restarts it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));

/// Timeout and poll interval for a running node to reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Redeems the token, trying the addresses in `more` and in the token until one responds.
pub(super) async fn redeem(token: &JoinToken, more: &[String]) -> Result<Token, IdentityError> {
    let seeds: Vec<_> = more.iter().chain(&token.seeds).cloned().collect();
    let mut problem = "the join token contains no node address; add --join HOST:PORT".to_owned();

    let attempts = async {
        let mut failures = 0;
        loop {
            for seed in &seeds {
                let found = tokio::net::lookup_host(seed)
                    .await
                    .inspect_err(|error| problem = format!("{seed}: {error}"));
                for address in found.into_iter().flatten().collect::<Vec<_>>() {
                    match token.redeem(address).await {
                        Err(JoinError::Unreachable(why)) => {
                            tracing::warn!(
                                seed,
                                why,
                                "cannot join the cluster through this peer; retrying"
                            );
                            problem = format!("{seed}: {why}");
                        }
                        response => return response,
                    }
                }
            }

            if failures == 0 {
                tracing::warn!("no seed node responded. {JOIN_FAILURE_HINT}");
            }
            failures += 1;
            tokio::time::sleep(RETRY_BACKOFF.pause(failures, fastrand::u64(..))).await;
        }
    };

    let response = tokio::time::timeout(JOIN_TIMEOUT, attempts).await;
    let secret = response.map_err(|_| IdentityError::NoMember(problem))??;
    Ok(Token {
        cluster: token.cluster,
        secret,
        seeds,
    })
}

/// Reads the token written by `maelstromd join`, if any.
pub(super) fn joined(data_dir: &Path) -> Option<Token> {
    join_token::read(data_dir, JOINED_FILE).ok()
}

/// Deletes the token file written by `maelstromd join` once its secret has been stored or rejected.
/// Keeps the file if it holds a different secret for `cluster`, written during startup, so that the
/// next reload applies it.
pub(super) fn forget_joined(data_dir: &Path, cluster: ClusterId, taken: &Secret) {
    if joined(data_dir).is_none_or(|token| token.cluster != cluster || token.secret == *taken) {
        let _ = std::fs::remove_file(data_dir.join(JOINED_FILE));
    }
}

/// Joins the data directory's node to the token's cluster, or rejoins it after a missed rotation.
/// Reloads the daemon if one is running, and returns whether one is. `more` lists additional seeds.
///
/// # Errors
/// No node accepts the token, or the data directory belongs to another cluster.
pub fn join(data_dir: &Path, token: &AnyToken, more: &[String]) -> Result<bool, DaemonError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(DaemonError::io("start"))?;
    runtime.block_on(async {
        let io = DaemonError::io(format!("write to {}", data_dir.display()));
        let made = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(data_dir);
        // Check write access before consuming the token.
        made.and_then(|()| tempfile::tempfile_in(data_dir))
            .map_err(&io)?;

        let token = match token {
            AnyToken::Join(token) => redeem(token, more).await?,
            AnyToken::Secret(token) => Token {
                seeds: [more, &token.seeds].concat(),
                ..token.clone()
            },
        };
        join_token::write(data_dir, JOINED_FILE, &token).map_err(&io)?;

        let Some(daemon) =
            Store::holder(data_dir).and_then(|id| Pid::from_raw(id.try_into().ok()?))
        else {
            return Ok(false);
        };
        let not_reloaded = DaemonError::io("reload maelstromd");
        match rustix::process::kill_process(daemon, Signal::USR2) {
            // The daemon has already exited, as it does right after startup if its secret has
            // expired.
            Err(Errno::SRCH) => return Ok(false),
            sent => sent.map_err(|error| not_reloaded(error.into()))?,
        }

        let taken = async {
            while joined(data_dir).is_some() {
                tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
            }
        };
        let timed_out = |_| {
            not_reloaded(io::Error::other(
                "timed out; check the maelstromd log, or restart maelstromd to finish joining",
            ))
        };
        tokio::time::timeout(RELOAD_TIMEOUT, taken)
            .await
            .map_err(timed_out)?;

        match join_token::read(data_dir, TOKEN_FILE)?.cluster {
            own if own == token.cluster => Ok(true),
            own => Err(IdentityError::OtherCluster {
                own,
                other: token.cluster,
            }
            .into()),
        }
    })
}
