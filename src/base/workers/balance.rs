//! Decides when a task migrates to another worker. Load is the rate of polls.

use crate::base::time::Mono;

/// Sampling keeps the clock and the balancer's lock off most polls.
pub(super) const POLLS_PER_SAMPLE: u32 = 128;

/// The period over which load is measured, in nanoseconds.
const WINDOW: u64 = 250_000_000;

/// A worker with fewer samples per window, about 4,000 polls per second, keeps its tasks.
const BUSY_MIN: u32 = 8;

/// The samples of a task or worker in the current and the previous window.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    window: u64,
    current: u32,
    previous: u32,
}

impl Load {
    fn advance(&mut self, window: u64) {
        if window != self.window {
            let is_next = window == self.window + 1;
            self.previous = if is_next { self.current } else { 0 };
            (self.window, self.current) = (window, 0);
        }
    }
}

/// The load of each worker, which includes that of its tasks.
#[derive(Debug)]
pub(super) struct Balancer(Vec<Load>);

impl Balancer {
    pub(super) fn new(workers: usize) -> Self {
        Self(vec![Load::default(); workers])
    }

    /// Records a sample of a task on `worker`. Returns the worker to which the task must migrate.
    pub(super) fn sample(&mut self, now: Mono, worker: usize, task: &mut Load) -> Option<usize> {
        let loads = &mut self.0;
        for load in loads.iter_mut().chain([&mut *task]) {
            load.advance(now.0 / WINDOW);
        }
        task.current += 1;
        loads[worker].current += 1;
        let idlest = (0..loads.len()).min_by_key(|&index| loads[index].previous)?;
        let (here, there) = (loads[worker].previous, loads[idlest].previous);
        // The margin of a quarter keeps tasks from bouncing between similar workers.
        if task.previous == 0 || here < BUSY_MIN || (there + task.previous) * 4 > here * 3 {
            return None;
        }
        // The task takes its load along, so that the others do not all follow it.
        loads[worker].previous = here.saturating_sub(task.previous);
        loads[worker].current = loads[worker].current.saturating_sub(task.current);
        loads[idlest].previous += task.previous;
        loads[idlest].current += task.current;
        Some(idlest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts all tasks on the first worker. Returns the final tasks per worker, and the migrations.
    fn run(workers: usize, tasks: usize, samples_per_window: u64) -> (Vec<usize>, usize) {
        let (mut balancer, mut migrations) = (Balancer::new(workers), 0);
        let mut tasks = vec![(0, Load::default()); tasks];
        for step in 0..20 * samples_per_window {
            let now = Mono(step * WINDOW / samples_per_window);
            for (worker, load) in &mut tasks {
                if let Some(other) = balancer.sample(now, *worker, load) {
                    (*worker, migrations) = (other, migrations + 1);
                }
            }
        }
        let count = |worker| tasks.iter().filter(|task| task.0 == worker).count();
        ((0..workers).map(count).collect(), migrations)
    }

    #[test]
    fn busy_tasks_spread_out_and_then_stay() {
        assert_eq!(run(4, 4, 50), (vec![1, 1, 1, 1], 3));
        assert_eq!(run(2, 3, 50), (vec![2, 1], 1));
        assert_eq!(run(2, 64, 2), (vec![37, 27], 27));
    }

    #[test]
    fn a_single_task_and_light_load_stay() {
        assert_eq!(run(2, 1, 50), (vec![1, 0], 0));
        assert_eq!(run(2, 3, 2), (vec![3, 0], 0));
    }
}
