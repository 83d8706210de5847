//! Pins the revisions of responses that are being streamed. The client controls how long streaming takes, so these pins
//! expire.
//!
//! Invariant: a response never blocks a compaction for longer than [`MAX_PIN_AGE`], or after the database has grown past
//! the compaction's [`GrowthLimit`].

use std::{
    net::SocketAddr,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use go_fmt::duration;
use parking_lot::Mutex;
use slab::Slab;

/// A compaction stops waiting for a response if its client has not read a chunk for this long.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(3 * 60);
/// A compaction stops waiting for a response that is this old. The wait must be limited, because new writes keep
/// growing the database in the meantime.
pub(super) const MAX_PIN_AGE: Duration = Duration::from_secs(10 * 60);

/// How far the database may grow while a compaction waits for streamed responses: by half of the space that was left
/// below the quota when the wait began. The other half absorbs the writes that arrive until the compaction has freed
/// space.
///
/// Only growth ends the wait, however full the database is, because a client cannot repeat a delete to get the values
/// that an aborted response contained.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrowthLimit {
    in_use_max: u64,
}

impl GrowthLimit {
    /// Returns the limit for a wait that begins while `in_use` bytes of the database are in use.
    pub(crate) fn new(in_use: u64, quota: Option<u64>) -> GrowthLimit {
        let in_use_max = quota.map_or(u64::MAX, |quota| in_use + quota.saturating_sub(in_use) / 2);
        GrowthLimit { in_use_max }
    }

    /// Returns whether the compaction may keep waiting, now that `in_use` bytes are in use.
    pub(crate) fn allows(self, in_use: u64) -> bool {
        in_use <= self.in_use_max
    }
}

/// The pins of all streamed responses.
#[derive(Default)]
pub(super) struct ResponsePins(Mutex<Slab<PinState>>);

struct PinState {
    revision: i64,
    started_at: Instant,
    last_progress_at: Instant,
    client: Option<SocketAddr>,
}

impl ResponsePins {
    pub(super) fn pin(self: &Arc<Self>, revision: i64, now: Instant) -> ResponsePin {
        let slot = self.0.lock().insert(PinState {
            revision,
            started_at: now,
            last_progress_at: now,
            client: None,
        });
        ResponsePin {
            pins: self.clone(),
            slot,
        }
    }

    /// Returns whether a compaction must wait for a response at one of these revisions.
    pub(super) fn pins_any(&self, revisions: Range<i64>, now: Instant) -> bool {
        self.0.lock().iter().any(|(_, pin_state)| {
            revisions.contains(&pin_state.revision)
                && now < pin_state.last_progress_at + IDLE_TIMEOUT
                && now < pin_state.started_at + MAX_PIN_AGE
        })
    }

    /// Logs a warning for each response at these revisions. Call this when a compaction stops waiting for them.
    pub(super) fn log_aborted(&self, revisions: Range<i64>, now: Instant) {
        for (_, pin_state) in self
            .0
            .lock()
            .iter()
            .filter(|(_, pin_state)| revisions.contains(&pin_state.revision))
        {
            tracing::warn!(
                remote = pin_state.client.map(tracing::field::display),
                revision = pin_state.revision,
                paused = %duration::format(now.saturating_duration_since(pin_state.last_progress_at)),
                "aborting a response that the client is reading too slowly, so that compaction can free space"
            );
        }
    }
}

/// Prevents compaction past a response's revision until the pin is dropped or expires. After expiry, the response only
/// fails if its revision is actually compacted.
pub(crate) struct ResponsePin {
    pins: Arc<ResponsePins>,
    slot: usize,
}

impl ResponsePin {
    pub(super) fn set_client(&self, client: SocketAddr) {
        self.pins.0.lock()[self.slot].client = Some(client);
    }

    /// Records that the response has made progress, which resets its idle timeout.
    pub(super) fn record_progress(&self, now: Instant) {
        self.pins.0.lock()[self.slot].last_progress_at = now;
    }
}

impl Drop for ResponsePin {
    fn drop(&mut self) {
        self.pins.0.lock().remove(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_pinned_by_a_response_is_released_when_idle_or_too_old() {
        let pins = Arc::new(ResponsePins::default());
        let started_at = Instant::now();
        let pin = pins.pin(5, started_at);
        assert!(pins.pins_any(0..6, started_at));
        assert!(!pins.pins_any(0..5, started_at) && !pins.pins_any(6..9, started_at));
        assert!(!pins.pins_any(0..6, started_at + IDLE_TIMEOUT));
        pin.record_progress(started_at + IDLE_TIMEOUT);
        assert!(pins.pins_any(0..6, started_at + IDLE_TIMEOUT));
        pin.record_progress(started_at + MAX_PIN_AGE);
        assert!(!pins.pins_any(0..6, started_at + MAX_PIN_AGE));
        drop(pin);
        assert!(!pins.pins_any(0..6, started_at));
    }

    #[test]
    fn the_database_may_grow_by_half_of_the_remaining_quota() {
        for (in_use, last_allowed) in [(0, 500), (200, 600), (910, 955), (1000, 1000), (1200, 1200)]
        {
            let limit = GrowthLimit::new(in_use, Some(1000));
            assert!(limit.allows(0) && limit.allows(last_allowed), "{in_use}");
            assert!(!limit.allows(last_allowed + 1), "{in_use}");
        }
        assert!(GrowthLimit::new(1000, None).allows(u64::MAX));
    }
}
