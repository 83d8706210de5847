//! Metrics of what a member does by itself: freeing space, and healing.

use transport_core::metrics::{Counter, Gauge, SharedRecorder};

use super::declared::*;

/// What a member has done to stay below its quota.
pub struct SpaceMetrics {
    /// Defragmentations that it has started and finished.
    pub shrinks: Counter,
    /// Compactions that it has proposed.
    pub compactions: Counter,
    /// Alarms that it has cleared.
    pub disarms: Counter,
    /// Bytes by which its file has shrunk.
    pub freed: Counter,
}

impl SpaceMetrics {
    /// Registers them.
    pub fn register(recorder: &SharedRecorder) -> SpaceMetrics {
        let action = |action| SPACE_ACTIONS.counter(recorder, &[("action", action)]);
        SpaceMetrics {
            shrinks: action("shrink"),
            compactions: action("compact"),
            disarms: action("disarm"),
            freed: SPACE_FREED.counter(recorder, &[]),
        }
    }
}

/// The live bytes below a prefix of `--quota-prefix`, and the requests that its limit has refused.
pub fn of_prefix(recorder: &SharedRecorder, prefix: &str) -> (Gauge, Counter) {
    let labels = [("prefix", prefix)];
    (
        PREFIX_BYTES.gauge(recorder, &labels),
        PREFIX_REFUSALS.counter(recorder, &labels),
    )
}

/// The steps of a healing, and its causes.
const STEPS: [&str; 4] = ["waiting", "removing", "joining", "learning"];
const CAUSES: [&str; 4] = ["empty", "damaged", "lost", "differs"];

/// What `--self-heal` does and has done.
pub struct HealMetrics {
    steps: [Gauge; STEPS.len()],
    heals: [Counter; CAUSES.len()],
}

impl HealMetrics {
    /// Registers them.
    pub fn register(recorder: &SharedRecorder) -> HealMetrics {
        let steps = STEPS.map(|step| HEAL_STEP.gauge(recorder, &[("step", step)]));
        let heals = CAUSES.map(|cause| HEALS.counter(recorder, &[("reason", cause)]));
        HealMetrics { steps, heals }
    }

    /// Shows this step, or none.
    pub fn enter(&self, step: Option<&str>) {
        for (name, gauge) in STEPS.iter().zip(&self.steps) {
            gauge.set(f64::from(step == Some(name)));
        }
    }

    /// Counts a healing that has ended.
    pub fn healed(&self, cause: &str) {
        self.enter(None);
        for (name, counter) in CAUSES.iter().zip(&self.heals) {
            counter.increment(u64::from(cause == *name));
        }
    }
}

/// Shows whether the member has `--auto-defrag`.
pub fn show_auto_defrag(recorder: &SharedRecorder, is_on: bool) {
    AUTO_DEFRAG.gauge(recorder, &[]).set(f64::from(is_on));
}

/// Shows a limit of `--quota-prefix`.
pub fn show_prefix_limit(recorder: &SharedRecorder, prefix: &str, bytes: u64) {
    let gauge = PREFIX_LIMIT.gauge(recorder, &[("prefix", prefix)]);
    gauge.set(bytes as f64);
}
