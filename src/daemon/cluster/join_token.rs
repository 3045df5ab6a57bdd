//! Stores the cluster secret and peer addresses as files in the data directory. They let a node
//! rejoin after its registry is corrupted or lost, and let `maelstromd token` issue join tokens.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use maelstrom_io::clock;
use maelstrom_sys::atomic_file::{self, Durability};
use maelstrom_transport::join::{JoinTicket, JoinToken};
use maelstrom_transport::token::{Secret, Token};

use crate::error::DaemonError;

/// The file in the data directory that holds the newest secret. Only its owner can read it.
pub(super) const TOKEN_FILE: &str = "token";

/// File in the data directory that lists peer addresses, one per line.
const PEERS_FILE: &str = "peers";

/// Issues a join token, valid for `lifetime`, from the data directory's secret. Works while the daemon
/// is running.
///
/// # Errors
/// The directory is uninitialized, or the file cannot be read.
pub fn token(
    data_dir: &Path,
    lifetime: Duration,
    is_single_use: bool,
) -> Result<JoinToken, DaemonError> {
    let io = DaemonError::io("create a join token");
    let ticket = JoinTicket::new(
        clock::seed().map_err(&io)?,
        clock::Clock::wall(),
        lifetime,
        is_single_use,
    );

    JoinToken::new(read(data_dir, TOKEN_FILE)?, ticket)
        .map_err(|error| io(std::io::Error::other(error)))
}

pub(super) fn read(data_dir: &Path, name: &str) -> Result<Token, DaemonError> {
    let path = data_dir.join(name);
    let io = DaemonError::io(format!("read {}", path.display()));
    let text = std::fs::read_to_string(&path).map_err(&io)?;
    text.trim()
        .parse()
        .map_err(|error| io(std::io::Error::new(std::io::ErrorKind::InvalidData, error)))
}

/// Generates the secret for a new cluster. Nodes started with it bootstrap the cluster once all
/// seeds respond.
///
/// # Errors
/// The system random number generator is unavailable.
pub fn new_token(seeds: Vec<String>) -> Result<Token, DaemonError> {
    let io = DaemonError::io("generate a cluster key");
    let secret =
        Secret::generate().map_err(|error| io(std::io::Error::other(error.to_string())))?;
    Ok(Token {
        cluster: maelstrom_base::id::ClusterId(clock::seed().map_err(io)?),
        secret,
        seeds,
    })
}

/// Writes the secret next to the store, so that `maelstromd token` does not need the lock that the daemon holds.
pub(crate) fn write_token(data_dir: &Path, token: &Token) -> std::io::Result<()> {
    write(data_dir, TOKEN_FILE, token)
}

/// Updates the token file with the newest secret.
pub(crate) fn replace_secret(
    data_dir: &Path,
    newest: impl FnOnce() -> Secret,
) -> Result<(), DaemonError> {
    static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _writing = WRITING.lock();
    let token = Token {
        secret: newest(),
        ..read(data_dir, TOKEN_FILE)?
    };
    write_token(data_dir, &token)
        .map_err(DaemonError::io(format!("write to {}", data_dir.display())))
}

/// Writes a token file atomically. Skips the write if it is unchanged, because the disk may be
/// full.
pub(super) fn write(data_dir: &Path, name: &str, token: &Token) -> std::io::Result<()> {
    let path = data_dir.join(name);
    let text = format!("{token}\n");
    if std::fs::read_to_string(&path).is_ok_and(|written| written == text) {
        return Ok(());
    }
    atomic_file::write(&path, text.as_bytes(), Durability::Synced)
}

/// Returns the token of the node's previous cluster, with its peers as seeds. `None` if it had no
/// peers.
pub(crate) fn last_cluster(data_dir: &Path) -> Option<Token> {
    let peers = std::fs::read_to_string(data_dir.join(PEERS_FILE)).ok()?;
    let seeds: Vec<String> = peers.lines().map(str::to_owned).collect();
    if seeds.is_empty() {
        return None;
    }
    let token = read(data_dir, TOKEN_FILE).ok()?;
    Some(Token { seeds, ..token })
}

/// Writes the addresses of the other nodes next to the join token.
pub(crate) fn write_peers(data_dir: &Path, peers: &[SocketAddr]) -> std::io::Result<()> {
    let text: String = peers.iter().map(|peer| format!("{peer}\n")).collect();
    atomic_file::write(
        &data_dir.join(PEERS_FILE),
        text.as_bytes(),
        Durability::Buffered,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_written_only_if_it_has_changed() {
        use std::os::unix::fs::MetadataExt as _;
        let dir = tempfile::tempdir().expect("a directory");
        let mut new = new_token(vec!["a:1".to_owned()]).expect("randomness");
        let mut write = |seed: &str| {
            new.seeds = vec![seed.to_owned()];
            write_token(dir.path(), &new).expect("the token is written");
            let read = read(dir.path(), TOKEN_FILE).expect("a token");
            assert_eq!(read.seeds, [seed]);
            std::fs::metadata(dir.path().join(TOKEN_FILE))
                .expect("a file")
                .ino()
        };
        let first = write("a:1");
        assert_eq!(write("a:1"), first);
        assert_ne!(write("b:1"), first);
    }
}
