//! The keeper: it holds the sockets at which an instance reaches other components, for as long as the
//! instance runs. So a call waits in the backlog of its socket while the node's daemon is away.
//!
//! A socket belongs to the network namespace in which it was made, whoever uses it. So the keeper makes
//! sockets inside the instance and sends copies to the daemon, which binds them and accepts. Each
//! message on the unix socket between the two is one byte: see [`Message`].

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

use super::settings::{Calls, VARIABLE};

/// The name of the unix socket in the folder that the node has made for the instance.
pub const SOCKET: &str = "socket";

/// The most sockets of one instance: 100 names with several ports each.
pub const SOCKETS_MAX: usize = 512;

/// The first and the longest pause while no daemon answers. A daemon needs less than a millisecond for
/// a new instance, and some seconds for a restart.
const PAUSES: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(50));

/// The stack of the keeper's thread, which calls nothing deep.
const STACK: usize = 64 * 1024;

/// A message between a keeper and a daemon. Their releases may differ, so the values never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Message {
    /// From the keeper, with a socket. It sends all that it holds when it has connected.
    Socket = b'S',
    /// From the keeper: no further socket follows.
    End = b'E',
    /// From the daemon: make another socket.
    New = b'N',
    /// From the daemon: the program may begin.
    Go = b'G',
}

/// A path for the unix socket in a folder, which is valid while the returned file is open. The real
/// path may be longer than the 108 bytes that an address has.
///
/// # Errors
/// The folder cannot be opened.
pub fn socket_path(folder: &Path) -> io::Result<(PathBuf, OwnedFd)> {
    let folder = rustix::fs::open(folder, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let path = format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd());
    Ok((path.into(), folder))
}

/// Starts the keeper as a thread of this process. Returns when the program may begin.
pub(super) fn start_thread(folder: &Path, calls: &Calls) -> io::Result<()> {
    let invoke_api = calls.invoke_api.map(TcpListener::bind).transpose()?;
    let held = invoke_api.into_iter().map(OwnedFd::from).collect();
    let (folder, (go, may_go)) = (folder.to_owned(), std::sync::mpsc::sync_channel(1));
    let thread = std::thread::Builder::new().stack_size(STACK);
    thread.spawn(move || keep(&folder, held, || _ = go.try_send(())))?;
    if calls.has_names {
        may_go.recv().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Starts the keeper as a process that outlives the `exec` of this one. Returns when the program may
/// begin.
pub(super) fn start_process(folder: &Path) -> io::Result<()> {
    // Through a process that ends at once: some programs wait until all their children have ended.
    let mut parent = command(folder)
        .arg("detach")
        .stdout(Stdio::piped())
        .spawn()?;
    let output = parent.stdout.take();
    parent.wait()?;
    output.map_or(Ok(()), |mut output| output.read_exact(&mut [0]))
}

fn command(folder: &Path) -> Command {
    let mut keeper = Command::new("/proc/self/exe");
    keeper.arg0("maelstrom-keeper").arg(folder);
    keeper
        .env(VARIABLE, r#"{"kind":"keeper"}"#)
        .current_dir("/");
    // The signal that stops a program must not end its calls.
    keeper.process_group(0);
    keeper.stdin(Stdio::null()).stderr(Stdio::null());
    keeper
}

/// The processes of [`start_process`]. The keeper ends with its instance.
pub(super) fn run_process(folder: &Path, detaches: bool) -> io::Result<()> {
    if detaches {
        return command(folder).spawn().map(drop);
    }
    // Scripts and init programs send these signals to all processes. The handlers stay installed.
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
    // After the first time nobody reads, and the write fails.
    let go = || _ = rustix::io::write(io::stdout(), &[Message::Go as u8]);
    keep(folder, Vec::new(), go)
}

/// Serves one daemon after the other.
fn keep(folder: &Path, mut held: Vec<OwnedFd>, mut go: impl FnMut()) -> ! {
    let mut pause = PAUSES.0;
    loop {
        let daemon = socket_path(folder).and_then(|(path, _folder)| UnixStream::connect(path));
        // Whatever failed, the daemon is gone, and the next one gets all sockets again.
        let _ = daemon.and_then(|daemon| serve(&daemon, &mut held, &mut go));
        std::thread::sleep(pause);
        pause = PAUSES.1.min(pause * 2);
    }
}

fn serve(
    mut daemon: &UnixStream,
    held: &mut Vec<OwnedFd>,
    go: &mut impl FnMut(),
) -> io::Result<()> {
    for socket in &*held {
        send(daemon, Some(socket))?;
    }
    send(daemon, None)?;
    loop {
        let mut message = [0];
        daemon.read_exact(&mut message)?;
        if message[0] == Message::Go as u8 {
            go();
        } else if message[0] == Message::New as u8 {
            let flags = SocketFlags::CLOEXEC;
            let made = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None);
            let made = made.ok().filter(|_| held.len() < SOCKETS_MAX);
            let sent = send(daemon, made.as_ref());
            held.extend(made);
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
