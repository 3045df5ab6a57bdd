//! Keeps shutdown signals and timers off the hot path of a busy task.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// Polls `future` only after it was woken itself.
///
/// `select!` polls every branch whenever one makes progress, and polling a `CancellationToken` takes
/// locks that all threads share.
pub async fn poll_on_wake<F: Future>(future: F) -> F::Output {
    let flag = Arc::new(WakeFlag {
        is_woken: AtomicBool::new(true),
        task: Mutex::new(Waker::noop().clone()),
    });
    let mut future = pin!(future);
    let waker = Waker::from(Arc::clone(&flag));
    let mut registered = Waker::noop().clone();

    poll_fn(|cx| {
        if !registered.will_wake(cx.waker()) {
            registered.clone_from(cx.waker());
            flag.task.lock().clone_from(cx.waker());
        }

        // The load avoids an atomic write on most polls.
        if !(flag.is_woken.load(Ordering::Acquire) && flag.is_woken.swap(false, Ordering::AcqRel)) {
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

struct WakeFlag {
    is_woken: AtomicBool,
    task: Mutex<Waker>,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.lock().wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn progress_of_another_branch_causes_no_poll() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
        let polls = Cell::new(0);
        let signal = poll_on_wake(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_recv(cx)
        }));
        let busy = async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            drop(sender);
        };
        tokio::join!(signal, busy);
        assert_eq!(polls.get(), 2);
    }
}
