//! Blocks a parked container until the daemon claims it.
//!
//! The supervisor connects to the daemon's Unix socket and waits for one byte. If the connection
//! closes first, it exits, so a parked container never outlives its daemon.

use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::socket_holder::SOCKET;

/// The first argument of a parked supervisor. It is not a setting, which an older supervisor would
/// ignore and run the command.
pub const PARKED_ARG: &str = "--parked";

/// In-container mount point of the socket's directory. Not under `/run`, which some entrypoints
/// clear or `chown`.
pub const PARKING_DIR: &str = "/dev/.maelstrom/gate";

/// Returns whether the command may start.
pub(super) fn wait() -> bool {
    UnixStream::connect(Path::new(PARKING_DIR).join(SOCKET))
        .and_then(|mut daemon| daemon.read_exact(&mut [0]))
        .is_ok()
}
