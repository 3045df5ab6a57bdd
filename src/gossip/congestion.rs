//! Estimates the queueing delay of probes, so that the protocol backs off when nodes are overloaded.
//! Retransmissions, suspicions and their gossip would otherwise keep a starved cluster overloaded.
//!
//! Lifeguard backs off on missed acks, which also delays detection under mere packet loss. Measuring
//! from a probe's last transmission to its last ack tells the two apart.

use std::collections::VecDeque;
use std::time::Duration;

use foca::ProbeNumber;
use maelstrom_base::time::Mono;

/// Number of recent probes for which late acks are still measured.
const PROBE_HISTORY_LEN: usize = 16;

/// The estimate is the median of this many answered probes, so one stalled peer does not affect it.
const MEDIAN_WINDOW: usize = 5;

const DELAY_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct CongestionEstimator {
    /// Recent probes, newest first: when each was last sent, and its delay once it is answered.
    probes: VecDeque<(ProbeNumber, Mono, Option<Duration>)>,
}

impl CongestionEstimator {
    pub(super) fn record_sent(&mut self, number: ProbeNumber, now: Mono) {
        self.probes.retain(|(other, ..)| *other != number);
        self.probes.push_front((number, now, None));
        self.probes.truncate(PROBE_HISTORY_LEN);
    }

    pub(super) fn record_ack(&mut self, number: ProbeNumber, rtt: Duration, now: Mono) {
        if let Some((_, sent, delay)) = self.probes.iter_mut().find(|probe| probe.0 == number) {
            *delay = Some(now.since(*sent).saturating_sub(rtt).min(DELAY_MAX));
        }
    }

    /// Returns the delay to add to each protocol interval: twice the median queueing delay, to
    /// allow for variance.
    pub(super) fn backoff(&self) -> Duration {
        let answered = self.probes.iter().filter_map(|(.., delay)| *delay);
        let mut delays: Vec<Duration> = answered.take(MEDIAN_WINDOW).collect();
        delays.sort_unstable();
        2 * delays.get(delays.len() / 2).copied().unwrap_or_default()
    }
}
