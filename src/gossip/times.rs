//! The times and sizes of membership for nodes in one building, and how each was found. They are
//! the only profile, because timeouts follow the measured round trip.
//!
//! "Simulated" means measured in simulated clusters. The sum of 700 ms, 200 ms (two rounds without
//! an answer), 600 ms and the broadcast stays under the 1.8 s that are allowed for a silent host at
//! 50 nodes. 1.4 heartbeats and acknowledgements a second (170 bytes a pair on the wire) stay under
//! the 350 B/s of an idle node, together with the comparisons of the registry (230 B/s measured).
//! The transport notices the death of a process without waiting for a heartbeat. foca's own random
//! probing cannot do this: of 50 nodes that each ping one at random, all miss the dead one for 4.6
//! periods in 1 of 100 cases.

use std::time::Duration;

/// The longest packet in bytes: what quinn grants at an MTU of 1,200 (measured), less one.
pub(super) const PACKET_MAX: usize = 1161;

/// How often a node sends its successor a heartbeat. A silent host is first noticed within one
/// period, so this is the largest part of the detection time; it is also the cause of all idle
/// traffic.
pub(super) const PROBE_PERIOD: Duration = Duration::from_millis(700);

/// The timeout of a ping. At least three times the measured round trip.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a suspect has to answer when `ACCUSERS` other members could not reach it either. Six
/// times as long without them. Never shorter than six times the timeout of a ping, which is
/// `PROBE_TIMEOUT` for near members, so lower both to shorten it.
pub(super) const SUSPICION: Duration = Duration::from_millis(600);

/// How many other members must fail to reach a suspect for the shortest suspicion. At most 3.
pub(super) const ACCUSERS: usize = 3;

/// How many other members are asked to ping in each round.
pub(super) const HELPERS: usize = 3;

/// How long to wait for the receipt of an update before it is sent again. At least twice the
/// measured round trip. A running event loop seldom takes longer; nine copies are sent within 0.4 s
/// (simulated).
pub(super) const RECEIPT_TIMEOUT: Duration = Duration::from_millis(40);

/// How often a member that is down is contacted, to notice that a network partition has healed;
/// less often when many nodes can do it.
pub(super) const CONTACT_DOWN_EVERY: Duration = Duration::from_secs(1);

/// If our own event loop is late by more than this, silence is not held against other members.
pub(super) const LATE: Duration = Duration::from_millis(300);

/// If our own event loop is late by more than this, the reports of deaths that waited in the socket
/// may be out of date. A running node gets the last copy of a report within half of this time.
pub(super) const STALE: Duration = Duration::from_secs(1);

/// How long a node needs to read the packets that waited in its socket. A sender repeats a current
/// report for longer than this (see `RECEIPT_TIMEOUT`).
pub(super) const BACKLOG: Duration = Duration::from_millis(100);

/// How long members that are down or left stay in the list, and the most of them; the oldest are
/// removed first.
pub(super) const KEEP_GONE: Duration = Duration::from_secs(24 * 3600);
pub(super) const KEEP_GONE_MAX: usize = 4096;

/// The loss of more than a third of the members within this time is a mass failure. Covers the
/// longest suspicion.
pub(super) const FREEZE_WINDOW: Duration = Duration::from_secs(5);

/// After this time a mass failure is accepted as real.
pub(super) const FREEZE_MAX: Duration = Duration::from_secs(60);
