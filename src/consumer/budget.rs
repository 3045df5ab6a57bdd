//! Divides the concurrency of one poller among the queues of its source. Queues have priority in
//! the order of their names.

use maelstrom_base::time::Mono;

use super::BATCH_ENTRIES_MAX;

/// One queue's usage of the concurrency budget, in deliveries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct QueueUsage {
    /// Deliveries that wait or are in progress.
    pub(super) held: usize,
    /// Further deliveries that in-flight receive calls may return.
    pub(super) requested: usize,
    /// Whether the last receive returned a full batch.
    pub(super) is_busy: bool,
    /// Whether receiving is suspended, so no further quota is needed.
    pub(super) is_closed: bool,
    /// Start time of the queue's last receive.
    pub(super) last: Mono,
}

/// Divides `total` concurrency among `queues`, given in priority order, and returns each queue's
/// limit.
///
/// Idle queues get up to one full receive each, least recently polled first. Ahead of a busy queue
/// they get only one delivery, because a long poll holds its share. The first busy queue gets the
/// remaining capacity, and lower-priority queues get no additional capacity. The sum never exceeds
/// `total`, unless more is already in use.
pub(super) fn divide(total: usize, queues: &[QueueUsage]) -> Vec<usize> {
    let mut limits: Vec<usize> = queues
        .iter()
        .map(|queue| queue.held + queue.requested)
        .collect();
    let mut free = total.saturating_sub(limits.iter().sum());

    let busy = queues
        .iter()
        .position(|queue| queue.is_busy && !queue.is_closed);
    let before = &queues[..busy.unwrap_or(queues.len())];
    let mut idle: Vec<(Mono, usize)> = before
        .iter()
        .enumerate()
        .filter(|(_, queue)| queue.requested == 0 && !queue.is_closed)
        .map(|(index, queue)| (queue.last, index))
        .collect();
    idle.sort_unstable();

    // Prevent idle queues from starving the busy one.
    if let Some(busy) = busy.filter(|busy| limits[*busy] == 0 && free > 0)
        && idle.iter().all(|(last, _)| queues[busy].last < *last)
    {
        free -= 1;
        limits[busy] = 1;
    }

    for (rank, (_, index)) in idle.iter().enumerate() {
        let more = if queues.len() == 1 {
            free
        } else if busy.is_some() {
            free.min(1)
        } else {
            free.div_ceil(idle.len() - rank).min(BATCH_ENTRIES_MAX)
        };
        free -= more;
        limits[*index] += more;
    }

    if let Some(busy) = busy {
        limits[busy] += free;
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(held: usize, requested: usize, is_busy: bool) -> QueueUsage {
        QueueUsage {
            held,
            requested,
            is_busy,
            is_closed: false,
            last: Mono(0),
        }
    }

    #[test]
    fn one_queue_gets_everything() {
        assert_eq!(divide(70, &[queue(0, 0, false)]), [70]);
        assert_eq!(divide(7, &[queue(3, 2, true)]), [7]);
        assert_eq!(divide(2, &[queue(3, 2, true)]), [5], "what it has it keeps");
    }

    #[test]
    fn busy_queue_preempts_lower_priority_queues() {
        assert_eq!(
            divide(
                20,
                &[queue(5, 0, true), queue(0, 0, false), queue(3, 0, true)]
            ),
            [17, 0, 3]
        );
        assert_eq!(
            divide(20, &[queue(0, 10, false), queue(5, 0, true)]),
            [10, 10]
        );
    }

    #[test]
    fn a_closed_queue_leaves_its_concurrency_to_others() {
        let closed = QueueUsage {
            is_closed: true,
            ..queue(2, 0, true)
        };
        assert_eq!(divide(20, &[closed, queue(0, 0, true)]), [2, 18]);
        assert_eq!(divide(3, &[closed, queue(0, 0, false)]), [2, 1]);
    }

    #[test]
    fn all_idle_queues_are_polled_if_there_is_enough_concurrency() {
        assert_eq!(divide(3, &[QueueUsage::default(); 3]), [1, 1, 1]);
        assert_eq!(
            divide(2, &[QueueUsage::default(); 3]),
            [1, 1, 0],
            "the first first"
        );
        assert_eq!(divide(100, &[QueueUsage::default(); 3]), [10, 10, 10]);
    }

    #[test]
    fn with_too_little_concurrency_the_queue_polled_longest_ago_comes_first() {
        let mut queues = [QueueUsage::default(); 3];
        let mut requested = Vec::new();
        for turn in 1..=6 {
            let limits = divide(1, &queues);
            let next = limits
                .iter()
                .position(|limit| *limit == 1)
                .expect("one is asked");
            queues[next].last = Mono(turn);
            requested.push(next);
        }
        assert_eq!(requested, [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn idle_queue_does_not_starve_busy_one() {
        let polled = |last, is_busy| QueueUsage {
            last: Mono(last),
            ..queue(0, 0, is_busy)
        };
        assert_eq!(divide(1, &[polled(2, false), polled(1, true)]), [0, 1]);
        assert_eq!(divide(1, &[polled(2, false), polled(3, true)]), [1, 0]);
    }

    #[test]
    fn limits_never_exceed_total() {
        let mut rng = maelstrom_base::rng::Rng::from_seed(4);
        for _ in 0..10_000 {
            let total = usize::try_from(rng.below(60)).expect("the number is in range");
            let mut some =
                |bound| usize::try_from(rng.below(bound)).expect("the number is in range");
            let queues: Vec<QueueUsage> = (0..some(6) + 1)
                .map(|_| queue(some(9), some(9), some(2) == 0))
                .collect();
            let limits = divide(total, &queues);
            let used: usize = queues
                .iter()
                .map(|queue| queue.held + queue.requested)
                .sum();
            assert!(
                limits.iter().sum::<usize>() <= total.max(used),
                "{total} {queues:?} {limits:?}"
            );
            assert!(
                limits
                    .iter()
                    .zip(&queues)
                    .all(|(limit, queue)| *limit >= queue.held + queue.requested)
            );
        }
    }
}
