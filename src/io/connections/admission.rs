//! The limits that every listener puts on its clients: open connections, and the memory that they
//! hold in heads, streams and buffered bodies.
//!
//! Nothing is refused. At a limit, the client that holds the most loses a connection, so one client
//! may use all of an idle server but cannot keep others out of it.

use std::fmt;
use std::sync::Arc;

use super::{ClientKey, ConnectionActivity, ConnectionSlot, ConnectionSlots};

/// The unit in which memory is counted, in bytes. Ordinary requests are smaller and count nothing.
pub const SLOT_BYTES: usize = 16 << 10;

/// Receives a client that lost a connection, and the rest of a sentence about it.
type OnEviction = Box<dyn Fn(ClientKey, &'static str) + Send + Sync>;

/// The limits of one server.
pub struct Admission {
    connections: Arc<ConnectionSlots>,
    memory: Arc<ConnectionSlots>,
    on_eviction: OnEviction,
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Admission")
    }
}

impl Admission {
    /// `memory` is in units of [`SLOT_BYTES`]. The limits are separate, so that neither idle
    /// connections nor a low file limit can cost a busy client its requests.
    pub fn new(
        connections: usize,
        memory: usize,
        on_eviction: impl Fn(ClientKey, &'static str) + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            connections: ConnectionSlots::new(connections),
            memory: ConnectionSlots::for_requests(memory),
            on_eviction: Box::new(on_eviction),
        })
    }

    /// Counts a connection, which its server closes as `activity` says. With `is_proxy`, the client
    /// stands for many, so the connection limit aborts none of its requests.
    pub fn admit(
        self: &Arc<Self>,
        client: ClientKey,
        is_proxy: bool,
        activity: &Arc<ConnectionActivity>,
    ) -> Admitted {
        let slot = self.connections.take(client, is_proxy, activity);
        if let Some(client) = slot.displaced {
            (self.on_eviction)(
                client,
                "has the most open connections, and the node is at its connection limit; closing this client's oldest idle connections",
            );
        }

        Admitted {
            admission: Arc::clone(self),
            client,
            activity: Arc::clone(activity),
            slot,
        }
    }
}

/// An open connection.
#[derive(Debug)]
pub struct Admitted {
    admission: Arc<Admission>,
    client: ClientKey,
    pub activity: Arc<ConnectionActivity>,
    pub slot: ConnectionSlot,
}

impl Admitted {
    /// Adds to or removes from `held`, so that it stands for `bytes` of memory until it is dropped.
    pub fn hold(&self, held: &mut Vec<ConnectionSlot>, bytes: usize) {
        let count = bytes / SLOT_BYTES;
        held.truncate(count);
        while held.len() < count {
            let slot = self
                .admission
                .memory
                .take(self.client, false, &self.activity);
            if let Some(client) = slot.displaced {
                (self.admission.on_eviction)(
                    client,
                    "has the most requests in progress, and the node is at its request limit; closing this client's connections",
                );
            }
            held.push(slot);
        }
    }

    /// Whether memory that is merely kept for a later request should be freed.
    pub fn is_memory_scarce(&self) -> bool {
        self.admission.memory.is_half_full()
    }
}
