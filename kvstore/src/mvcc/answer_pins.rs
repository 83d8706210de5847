//! Pins the revisions of responses that are being streamed. The client controls how long streaming takes, so these pins
//! expire.
//!
//! Invariant: a response never blocks a compaction for longer than [`AGE_MAX`], or for more than a few seconds near the
//! quota.

use std::{
    net::SocketAddr,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use slab::Slab;

/// A compaction stops waiting for a response if its client has not read a chunk for this long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(3 * 60);
/// A compaction stops waiting for a response that is this old. The wait must be limited, because new writes keep
/// growing the database in the meantime.
pub(super) const AGE_MAX: Duration = Duration::from_secs(10 * 60);

/// How long a compaction waits for a streamed response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PinTimeouts {
    idle: Duration,
    age: Duration,
}

impl PinTimeouts {
    /// Returns the timeouts for a database of `size` bytes. They are short if the database is close to its quota,
    /// because a few more seconds of growth could then stop the entire cluster from accepting writes.
    pub(crate) fn of(size: u64, quota: Option<u64>) -> PinTimeouts {
        let percent = quota.map_or(0, |quota| size.saturating_mul(100) / quota.max(1));
        let short = Duration::from_secs(1);
        let (idle, age) = match percent {
            ..80 => (IDLE_MAX, AGE_MAX),
            80..90 => (short, AGE_MAX),
            90.. => (short, 2 * short),
        };
        PinTimeouts { idle, age }
    }
}

/// The pins of all streamed responses.
#[derive(Default)]
pub(super) struct AnswerPins(Mutex<Slab<Pinned>>);

struct Pinned {
    at: i64,
    began: Instant,
    advanced: Instant,
    client: Option<SocketAddr>,
}

impl AnswerPins {
    pub(super) fn pin(self: &Arc<Self>, at: i64, now: Instant) -> AnswerPin {
        let slot = self.0.lock().insert(Pinned {
            at,
            began: now,
            advanced: now,
            client: None,
        });
        AnswerPin {
            pins: self.clone(),
            slot,
        }
    }

    /// Returns whether a compaction must wait for a response at one of these revisions.
    pub(super) fn holds_any(
        &self,
        revisions: Range<i64>,
        now: Instant,
        timeouts: PinTimeouts,
    ) -> bool {
        self.0.lock().iter().any(|(_, pinned)| {
            revisions.contains(&pinned.at)
                && now < pinned.advanced + timeouts.idle
                && now < pinned.began + timeouts.age
        })
    }

    /// Logs a warning for each response at these revisions. Call this when a compaction stops waiting for them.
    pub(super) fn log_passed(&self, revisions: Range<i64>, now: Instant) {
        for (_, pinned) in self
            .0
            .lock()
            .iter()
            .filter(|(_, pinned)| revisions.contains(&pinned.at))
        {
            tracing::warn!(
                remote = pinned.client.map(tracing::field::display),
                revision = pinned.at,
                paused = ?now.saturating_duration_since(pinned.advanced),
                "a client reads a list too slowly; breaking the answer off, so that the compaction can free space"
            );
        }
    }
}

/// Prevents compaction past a response's revision until the pin is dropped or expires. After expiry, the response only
/// fails if its revision is actually compacted.
pub(crate) struct AnswerPin {
    pins: Arc<AnswerPins>,
    slot: usize,
}

impl AnswerPin {
    pub(super) fn set_client(&self, client: SocketAddr) {
        self.pins.0.lock()[self.slot].client = Some(client);
    }

    /// Records that the response has made progress, which resets its idle timeout.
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
        let (pin, usual) = (pins.pin(5, began), PinTimeouts::of(79, Some(100)));
        assert!(pins.holds_any(0..6, began, usual));
        assert!(!pins.holds_any(0..5, began, usual) && !pins.holds_any(6..9, began, usual));
        assert!(!pins.holds_any(0..6, began + IDLE_MAX, usual));
        pin.advance(began + IDLE_MAX);
        assert!(pins.holds_any(0..6, began + IDLE_MAX, usual));
        pin.advance(began + AGE_MAX);
        assert!(!pins.holds_any(0..6, began + AGE_MAX, usual));
        drop(pin);
        assert!(!pins.holds_any(0..6, began, usual));
    }

    #[test]
    fn near_the_quota_a_pause_ends_a_pin_and_then_any_delay() {
        let (pins, began) = (Arc::new(AnswerPins::default()), Instant::now());
        let (pin, later) = (pins.pin(5, began), began + Duration::from_secs(5));
        let holds = |size| pins.holds_any(0..6, later, PinTimeouts::of(size, Some(100)));
        assert_eq!([79, 80, 90].map(holds), [true, false, false]);
        pin.advance(later);
        assert_eq!([79, 80, 90].map(holds), [true, true, false]);
    }
}
