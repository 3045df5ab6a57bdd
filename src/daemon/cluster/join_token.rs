//! The secret of the cluster and the addresses of its other nodes, as files in the data directory. With them a node
//! finds its cluster again if its registry is damaged or gone, and `maelstromd token` prints join tokens.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::base::atomic_file::{self, Durability};
use crate::base::clock;
use crate::daemon::DaemonError;
use crate::transport::join::{JoinToken, Ticket};
use crate::transport::token::{Secret, Token};

/// The file in the data directory that holds the newest secret. Only its owner can read it.
pub(super) const TOKEN: &str = "token";

/// The file in the data directory with the addresses of other nodes, one a line.
const PEERS: &str = "peers";

/// Makes a join token with the secret in a data directory, also while its daemon runs. `life` is how long it is valid.
///
/// # Errors
/// No node has run in the directory yet, or the file cannot be read.
pub fn token(
    data_dir: &Path,
    life: Duration,
    is_single_use: bool,
) -> Result<JoinToken, DaemonError> {
    let io = DaemonError::io("make a join token");
    let ticket = Ticket::new(
        clock::seed().map_err(&io)?,
        clock::Clock::wall(),
        life,
        is_single_use,
    );
    JoinToken::new(read(data_dir, TOKEN)?, ticket).map_err(|error| io(std::io::Error::other(error)))
}

pub(super) fn read(data_dir: &Path, name: &str) -> Result<Token, DaemonError> {
    let path = data_dir.join(name);
    let io = DaemonError::io(format!("read {}", path.display()));
    let text = std::fs::read_to_string(&path).map_err(&io)?;
    text.trim()
        .parse()
        .map_err(|error| io(std::io::Error::new(std::io::ErrorKind::InvalidData, error)))
}

/// Makes the secret of a new cluster. The nodes that start with it create the cluster once all seeds answer.
///
/// # Errors
/// The system provides no randomness.
pub fn new_token(seeds: Vec<String>) -> Result<Token, DaemonError> {
    let io = DaemonError::io("create a secret");
    let secret =
        Secret::generate().map_err(|error| io(std::io::Error::other(error.to_string())))?;
    Ok(Token {
        cluster: crate::base::id::ClusterId(clock::seed().map_err(io)?),
        secret,
        seeds,
    })
}

/// Writes the secret next to the store, so that `maelstromd token` does not need the lock that the daemon holds.
pub(crate) fn write_token(data_dir: &Path, token: &Token) -> std::io::Result<()> {
    write(data_dir, TOKEN, token)
}

/// Puts the secret that is the newest one now into that file.
pub(crate) fn replace_secret(
    data_dir: &Path,
    newest: impl FnOnce() -> Secret,
) -> Result<(), DaemonError> {
    static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _writing = WRITING.lock();
    let token = Token {
        secret: newest(),
        ..read(data_dir, TOKEN)?
    };
    write_token(data_dir, &token)
        .map_err(DaemonError::io(format!("write to {}", data_dir.display())))
}

/// A file that has the token already is left alone, because the disk may be full.
pub(super) fn write(data_dir: &Path, name: &str, token: &Token) -> std::io::Result<()> {
    let (path, text) = (data_dir.join(name), format!("{token}\n"));
    if std::fs::read_to_string(&path).is_ok_and(|written| written == text) {
        return Ok(());
    }
    atomic_file::write(&path, text.as_bytes(), Durability::Synced)
}

/// The cluster to which the node of a data directory belonged, with the addresses of the other nodes as
/// seeds. `None` if it was alone.
pub(crate) fn last_cluster(data_dir: &Path) -> Option<Token> {
    let peers = std::fs::read_to_string(data_dir.join(PEERS)).ok()?;
    let seeds: Vec<String> = peers.lines().map(str::to_owned).collect();
    let token = read(data_dir, TOKEN).ok().filter(|_| !seeds.is_empty())?;
    Some(Token { seeds, ..token })
}

/// Writes the addresses of the other nodes next to the join token.
pub(crate) fn write_peers(data_dir: &Path, peers: &[SocketAddr]) -> std::io::Result<()> {
    let text = String::from_iter(peers.iter().map(|peer| format!("{peer}\n")));
    atomic_file::write(&data_dir.join(PEERS), text.as_bytes(), Durability::Buffered)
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
            write_token(dir.path(), &new).expect("room");
            let read = read(dir.path(), TOKEN).expect("a token");
            assert_eq!(read.seeds, [seed]);
            std::fs::metadata(dir.path().join(TOKEN))
                .expect("a file")
                .ino()
        };
        let first = write("a:1");
        assert_eq!(write("a:1"), first);
        assert_ne!(write("b:1"), first);
    }
}
