//! The revisions of answers that are being sent. A client decides how long that takes, so their pins expire.
//!
//! Invariant: no answer holds a compaction back for longer than [`AGE_MAX`].

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use slab::Slab;

/// A compaction does not wait for an answer whose client has taken no piece for this time.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(3 * 60);
/// Nor for an answer that is this old. Until then the database grows by what is written meanwhile.
pub(super) const AGE_MAX: Duration = Duration::from_secs(10 * 60);

/// The pins of all answers.
#[derive(Default)]
pub(super) struct AnswerPins(Mutex<Slab<Pinned>>);

struct Pinned {
    at: i64,
    began: Instant,
    advanced: Instant,
}

impl AnswerPins {
    pub(super) fn pin(self: &Arc<Self>, at: i64, now: Instant) -> AnswerPin {
        let slot = self.0.lock().insert(Pinned {
            at,
            began: now,
            advanced: now,
        });
        AnswerPin {
            pins: self.clone(),
            slot,
        }
    }

    /// Whether a compaction must wait for an answer at one of these revisions.
    pub(super) fn holds_any(&self, revisions: Range<i64>, now: Instant) -> bool {
        self.0.lock().iter().any(|(_, pinned)| {
            revisions.contains(&pinned.at)
                && now < pinned.advanced + IDLE_MAX
                && now < pinned.began + AGE_MAX
        })
    }
}

/// Keeps compaction from passing the revision of an answer, until it is dropped or expires. After that, the answer
/// fails only if a compaction does pass.
pub(crate) struct AnswerPin {
    pins: Arc<AnswerPins>,
    slot: usize,
}

impl AnswerPin {
    /// Notes that the answer goes on.
    pub(super) fn advance(&self, now: Instant) {
        self.pins.0.lock()[self.slot].advanced = now;
    }
}

impl Drop for AnswerPin {
    fn drop(&mut self) {
        self.pins.0.lock().remove(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_lasts_while_its_answer_advances_but_not_for_ever() {
        let (pins, began) = (Arc::new(AnswerPins::default()), Instant::now());
        let pin = pins.pin(5, began);
        assert!(pins.holds_any(0..6, began));
        assert!(!pins.holds_any(0..5, began) && !pins.holds_any(6..9, began));
        assert!(!pins.holds_any(0..6, began + IDLE_MAX));
        pin.advance(began + IDLE_MAX);
        assert!(pins.holds_any(0..6, began + IDLE_MAX));
        pin.advance(began + AGE_MAX);
        assert!(!pins.holds_any(0..6, began + AGE_MAX));
        drop(pin);
        assert!(!pins.holds_any(0..6, began));
    }
}
