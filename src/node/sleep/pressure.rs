//! Chooses the projects that sleep before their idle time is over, by measured memory use.
//!
//! Reservations alone decide whether a wake is refused. This policy keeps real use within the node's
//! budget, and keeps room for one more wake, which would otherwise wait for another project's stop.

use std::time::Duration;

/// Time for which a project must have been idle to make room for a wake that nobody has asked for.
const IDLE_FOR_HEADROOM: Duration = Duration::from_secs(60);

/// The same once the node is over its budget, so that projects in alternating use do not thrash.
const IDLE_OVER_BUDGET: Duration = Duration::from_secs(10);

/// The same once the host is running out of memory. It covers the reload of a waiting page.
const IDLE_CRITICAL: Duration = Duration::from_secs(3);

/// An excess of 1/N of the budget is critical.
const CRITICAL_EXCESS_DIVISOR: u64 = 4;

/// At most 1/N of the budget is kept free. A small node would otherwise keep hardly anything awake.
const HEADROOM_DIVISOR: u64 = 3;

/// The memory of a node, in bytes.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    pub(super) capacity: u64,
    /// The size of everything that runs or is waking.
    pub(super) used: u64,
    /// The size of each sleeping project.
    pub(super) asleep: Vec<u64>,
}

impl Pressure {
    /// Whether the longest-idle project should sleep, if it has been idle for this long.
    pub(super) fn evicts(&self, idle: Duration) -> bool {
        let sizes = self.asleep.iter().copied();
        let headroom = sizes
            .filter(|size| *size <= self.capacity / HEADROOM_DIVISOR)
            .max();
        match self.used.saturating_sub(self.capacity) {
            0 => idle >= IDLE_FOR_HEADROOM && headroom > Some(self.capacity - self.used),
            excess if excess > self.capacity / CRITICAL_EXCESS_DIVISOR => idle >= IDLE_CRITICAL,
            _ => idle >= IDLE_OVER_BUDGET,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_higher_the_pressure_the_sooner_an_idle_project_sleeps() {
        for (used, asleep, expected) in [
            (900, vec![], None),
            (600, vec![100, 300], None),
            (601, vec![100, 300], Some(60)),
            (900, vec![301], None),
            (901, vec![], Some(10)),
            (1_200, vec![], Some(3)),
        ] {
            let pressure = Pressure {
                capacity: 900,
                used,
                asleep,
            };
            let first = (0..3_600).find(|seconds| pressure.evicts(Duration::from_secs(*seconds)));
            assert_eq!(first, expected, "{pressure:?}");
        }
    }
}
