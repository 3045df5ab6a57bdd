//! Tells a project's gate whether a component is in use, and the data plane whether the gate is open.
//!
//! An event calls [`Usage::begin`] and then [`Usage::is_open`]. The gate closes and then calls
//! [`Usage::sample`]. All of these are sequentially consistent, so at least one sees the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The use of one component on this node. Closed at first.
#[derive(Debug, Default)]
pub struct Usage {
    is_open: AtomicBool,
    /// Whether a use began or ended since the last sample. Each [`Use`] holds a reference.
    is_touched: Arc<AtomicBool>,
    /// The description of the latest use.
    latest: Mutex<Option<Arc<str>>>,
}

/// Keeps a project awake until it and all its clones are dropped.
#[derive(Debug, Clone)]
pub struct Use(Arc<AtomicBool>);

/// The result of [`Usage::sample`], ordered by intensity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum UsageSample {
    #[default]
    Unused,
    /// A use has ended since the previous sample.
    Used,
    InUse,
}

impl Usage {
    pub fn begin(&self, description: &Arc<str>) -> Use {
        // Of two uses at the same moment, either will do.
        if let Some(mut latest) = self.latest.try_lock() {
            *latest = Some(Arc::clone(description));
        }
        let begun = Use(Arc::clone(&self.is_touched));
        self.is_touched.store(true, Ordering::SeqCst);
        begun
    }

    /// Whether events from outside the project may take a permit without asking the node task.
    pub fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    pub fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::SeqCst);
    }

    pub fn latest(&self) -> Option<Arc<str>> {
        self.latest.lock().clone()
    }

    pub fn sample(&self) -> UsageSample {
        let is_touched = self.is_touched.swap(false, Ordering::SeqCst);
        match (Arc::strong_count(&self.is_touched), is_touched) {
            (2.., _) => UsageSample::InUse,
            (_, true) => UsageSample::Used,
            (_, false) => UsageSample::Unused,
        }
    }
}

impl Drop for Use {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
