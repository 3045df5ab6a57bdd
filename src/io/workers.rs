//! The threads of the data plane: one single-threaded runtime per core, as in nginx and Envoy.
//!
//! A connection, its upstream connection and their timers share a thread, so a request needs no
//! cross-thread wakeup. The control plane has a separate runtime, so it never queues behind requests.
//!
//! A task starts on the worker with the fewest tasks, and stays there.

mod stream;

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};

use crate::telemetry;
pub use stream::WorkerStream;

/// tokio makes a system call whenever a new timer is the earliest one. A periodic timer that is
/// shorter than the timeouts of a request avoids that.
const TICK: Duration = Duration::from_millis(800);

static WORKERS: OnceLock<Workers> = OnceLock::new();

thread_local! {
    static CURRENT: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Starts the workers of this process, unless they are running already.
///
/// Threads inherit the network namespace of their creator, so they are not started on demand.
///
/// # Errors
/// A thread or its runtime cannot be created.
pub fn start(count: usize) -> io::Result<()> {
    if WORKERS.get().is_none() {
        // If two callers race, the threads of the loser stay idle.
        let _ = WORKERS.set(Workers::start(count)?);
    }
    Ok(())
}

/// The number of workers; zero before [`start`].
pub fn count() -> usize {
    WORKERS.get().map_or(0, |workers| workers.threads.len())
}

/// The index of the calling worker, or `None` on any other thread.
pub fn current() -> Option<usize> {
    CURRENT.get()
}

/// The runtime for a group of tasks that must share a thread: the calling worker's, or else each
/// worker's in turn. The current runtime before [`start`].
pub fn runtime() -> Handle {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    match WORKERS.get() {
        Some(workers) if current().is_none() => {
            let index = NEXT.fetch_add(1, Ordering::Relaxed) % workers.threads.len();
            workers.threads[index].runtime.clone()
        }
        Some(_) | None => Handle::current(),
    }
}

/// Spawns a long-lived task on a worker, or on the current runtime before [`start`]. Tasks that it
/// starts with [`telemetry::spawn`] run on the same worker.
pub fn spawn(name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
    let future = Box::pin(future);
    match WORKERS.get() {
        Some(workers) => workers.spawn(name, future),
        None => drop(telemetry::spawn(name, future)),
    }
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Workers {
    threads: Vec<Worker>,
}

struct Worker {
    runtime: Handle,
    tasks: AtomicUsize,
}

/// Counts a task of a worker until dropped.
struct TaskCount(&'static AtomicUsize);

impl Drop for TaskCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Worker {
    fn start(index: usize) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let worker = Self {
            runtime: runtime.handle().clone(),
            tasks: AtomicUsize::new(0),
        };

        let thread = std::thread::Builder::new().name(format!("proxy-{index}"));
        thread.spawn(move || {
            CURRENT.set(Some(index));
            runtime.block_on(async {
                loop {
                    tokio::time::sleep(TICK).await;
                }
            })
        })?;
        Ok(worker)
    }
}

impl Workers {
    fn start(count: usize) -> io::Result<Self> {
        let threads = (0..count.max(1)).map(Worker::start);
        Ok(Self {
            threads: threads.collect::<io::Result<_>>()?,
        })
    }

    fn spawn(&'static self, name: &'static str, task: Task) {
        let tasks = |index: &usize| self.threads[*index].tasks.load(Ordering::Relaxed);
        let index = (0..self.threads.len()).min_by_key(tasks).unwrap_or(0);
        let worker = &self.threads[index];

        worker.tasks.fetch_add(1, Ordering::Relaxed);
        let count = TaskCount(&worker.tasks);
        let _runtime = worker.runtime.enter();
        telemetry::spawn(name, async move {
            let _count = count;
            task.await;
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    fn workers() -> &'static Workers {
        Box::leak(Box::new(Workers::start(2).expect("threads")))
    }

    /// Returns a client, and a task that responds to each of its bytes with the current worker.
    async fn connection() -> (TcpStream, Task) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let client = TcpStream::connect(address).await.expect("a connection");
        let mut server = WorkerStream::new(listener.accept().await.expect("a client").0);
        let task = async move {
            while server.read_u8().await.is_ok() {
                let worker = current().expect("a worker") as u8;
                server.write_u8(worker).await.expect("a write");
            }
        };
        (client, Box::pin(task))
    }

    async fn worker_of(client: &mut TcpStream) -> u8 {
        client.write_u8(0).await.expect("a write");
        client.read_u8().await.expect("a response")
    }

    #[tokio::test]
    async fn new_connections_use_every_worker() {
        let workers = workers();
        let mut clients = Vec::new();
        for expected in [0, 1, 0, 1] {
            let (mut client, task) = connection().await;
            workers.spawn("test", task);
            assert_eq!(worker_of(&mut client).await, expected);
            clients.push(client);
        }
    }

    #[tokio::test]
    async fn a_socket_registers_with_the_worker_that_reads_from_it() {
        let (mut client, task) = connection().await;
        workers().spawn("test", task);
        worker_of(&mut client).await;
        // While this thread blocks, the runtime that accepted the socket reports no readiness.
        let mut client = client.into_std().expect("a socket");
        client.set_nonblocking(false).expect("a blocking socket");
        client.set_read_timeout(Some(DEADLINE)).expect("a timeout");
        io::Write::write_all(&mut client, &[0]).expect("a write");
        io::Read::read_exact(&mut client, &mut [0]).expect("a response");
    }
}
