//! Socket holder: keeps an instance's service mesh listeners open for its lifetime, so calls queue
//! in the backlog while the daemon is down.
//!
//! A socket stays in the network namespace where it was created. The holder creates sockets inside
//! the instance and passes them to the daemon, which binds and accepts. The two exchange one-byte
//! messages over a Unix socket; see [`Message`].

use std::io::{self, IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};
use tokio::signal::unix::{SignalKind, signal};

use super::dns;
use super::settings::{MeshSettings, VARIABLE};

/// File name of the Unix socket in the instance's directory.
pub const SOCKET: &str = "socket";

/// Maximum sockets per instance: 100 names with several ports each.
pub const SOCKETS_MAX: usize = 512;

/// Initial and maximum reconnect backoff. The daemon picks up a new instance within a millisecond,
/// but takes seconds to restart.
const RECONNECT_BACKOFF: (Duration, Duration) =
    (Duration::from_micros(500), Duration::from_millis(50));

/// Stack size of the socket holder thread.
const STACK: usize = 64 * 1024;

/// A message between socket holder and daemon. Values must stay stable across releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Message {
    /// From the holder: a socket is attached. All held sockets are sent on connect.
    Socket = b'S',
    /// From the holder: no more sockets follow.
    End = b'E',
    /// From the daemon: create a socket.
    New = b'N',
    /// From the daemon: the command may start.
    Go = b'G',
}

/// Returns a short path to the Unix socket in `dir`, valid while the returned descriptor is
/// open. Avoids the 108-byte `sun_path` limit.
///
/// # Errors
/// The directory cannot be opened.
pub fn socket_path(dir: &Path) -> io::Result<(PathBuf, OwnedFd)> {
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let path = format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
    Ok((path.into(), dir))
}

/// Starts the socket holder as a thread. Returns once the command may start.
pub(super) fn start_thread(dir: &Path, mesh: &MeshSettings) -> io::Result<()> {
    dns::start(dir)?;
    let invoke_api = mesh.invoke_api.map(TcpListener::bind).transpose()?;
    let held = invoke_api.into_iter().map(OwnedFd::from).collect();

    let dir = dir.to_owned();
    let (ready, ready_rx) = std::sync::mpsc::sync_channel(1);
    let thread = std::thread::Builder::new().stack_size(STACK);
    thread.spawn(move || keep(&dir, held, || _ = ready.try_send(())))?;
    if mesh.has_names {
        ready_rx.recv().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Starts the socket holder as a process, so that it survives `exec`. Returns once the command may
/// start.
pub(super) fn start_process(dir: &Path) -> io::Result<()> {
    // Double-fork, because some programs wait for all their children.
    let mut parent = command(dir).arg("detach").stdout(Stdio::piped()).spawn()?;
    let output = parent.stdout.take();
    parent.wait()?;
    output.map_or(Ok(()), |mut output| output.read_exact(&mut [0]))
}

fn command(dir: &Path) -> Command {
    let mut holder = Command::new("/proc/self/exe");
    holder.arg0("maelstrom-keeper").arg(dir);
    holder
        .env(VARIABLE, r#"{"kind":"keeper"}"#)
        .current_dir("/");
    // Use a separate process group, so that the socket holder is not killed by the instance's stop
    // signal.
    holder.process_group(0);
    holder.stdin(Stdio::null()).stderr(Stdio::null());
    holder
}

/// Entry point for the processes spawned by [`start_process`]. The holder runs until its instance
/// exits.
pub(super) fn run_process(dir: &Path, detaches: bool) -> io::Result<()> {
    if detaches {
        return command(dir).spawn().map(drop);
    }

    dns::start(dir)?;
    // Ignore termination signals, which scripts and init programs send to all processes. The
    // handlers stay installed after their streams are dropped.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _context = runtime.enter();
    for kind in [
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::interrupt(),
    ] {
        drop(signal(kind)?);
    }

    // Signal readiness to the parent on stdout. Only the first write has a reader; later writes
    // fail harmlessly.
    let ready = || _ = rustix::io::write(io::stdout(), &[Message::Go as u8]);
    keep(dir, Vec::new(), ready)
}

/// Serves the daemon, reconnecting across restarts.
fn keep(dir: &Path, mut held: Vec<OwnedFd>, mut ready: impl FnMut()) -> ! {
    let mut delay = RECONNECT_BACKOFF.0;
    loop {
        let daemon = socket_path(dir).and_then(|(path, _dir)| UnixStream::connect(path));
        // On any error, reconnect and resend all sockets.
        let _ = daemon.and_then(|daemon| serve(&daemon, &mut held, &mut ready));
        std::thread::sleep(delay);
        delay = RECONNECT_BACKOFF.1.min(delay * 2);
    }
}

fn serve(
    mut daemon: &UnixStream,
    held: &mut Vec<OwnedFd>,
    ready: &mut impl FnMut(),
) -> io::Result<()> {
    for socket in &*held {
        send(daemon, Some(socket))?;
    }
    send(daemon, None)?;

    loop {
        let mut message = [0];
        daemon.read_exact(&mut message)?;
        if message[0] == Message::Go as u8 {
            ready();
        } else if message[0] == Message::New as u8 {
            let flags = SocketFlags::CLOEXEC;
            let created = if held.len() < SOCKETS_MAX {
                net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None).ok()
            } else {
                None
            };
            let sent = send(daemon, created.as_ref());
            held.extend(created);
            sent?;
        }
    }
}

/// Sends a socket, or [`Message::End`].
fn send(daemon: &UnixStream, socket: Option<&OwnedFd>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut rights = SendAncillaryBuffer::new(&mut space);
    let socket = socket.map(|socket| [socket.as_fd()]);
    let message = match &socket {
        Some(socket) if rights.push(SendAncillaryMessage::ScmRights(socket)) => Message::Socket,
        _ => Message::End,
    };

    let message = [message as u8];
    net::sendmsg(
        daemon,
        &[IoSlice::new(&message)],
        &mut rights,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}
