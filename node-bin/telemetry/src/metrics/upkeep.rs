//! Metrics for a member's automatic maintenance: space reclamation and self-healing.

use transport_core::metrics::{Counter, Gauge, SharedRecorder};

use super::declared::*;

/// Counts the actions that a member has taken to stay below its quota.
pub struct SpaceMetrics {
    /// Automatic defragmentations completed.
    pub shrinks: Counter,
    /// Compactions proposed.
    pub compactions: Counter,
    /// Alarms cleared.
    pub disarms: Counter,
    /// Bytes reclaimed from the database file.
    pub freed: Counter,
}

impl SpaceMetrics {
    /// Registers the metrics.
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

/// Returns the metrics for a `--quota-prefix` prefix: its live bytes, and the requests rejected by its limit.
pub fn of_prefix(recorder: &SharedRecorder, prefix: &str) -> (Gauge, Counter) {
    let labels = [("prefix", prefix)];
    (
        PREFIX_BYTES.gauge(recorder, &labels),
        PREFIX_REFUSALS.counter(recorder, &labels),
    )
}

/// Label values for the self-healing metrics: the steps of the process, and the reasons for starting it.
const STEPS: [&str; 4] = ["waiting", "removing", "joining", "learning"];
const CAUSES: [&str; 4] = ["empty", "damaged", "lost", "differs"];

/// Metrics for `--self-heal`: the step in progress, and how often self-healing has completed.
pub struct HealMetrics {
    steps: [Gauge; STEPS.len()],
    heals: [Counter; CAUSES.len()],
}

impl HealMetrics {
    /// Registers the metrics.
    pub fn register(recorder: &SharedRecorder) -> HealMetrics {
        let steps = STEPS.map(|step| HEAL_STEP.gauge(recorder, &[("step", step)]));
        let heals = CAUSES.map(|cause| HEALS.counter(recorder, &[("reason", cause)]));
        HealMetrics { steps, heals }
    }

    /// Sets the current step, or clears it.
    pub fn enter(&self, step: Option<&str>) {
        for (name, gauge) in STEPS.iter().zip(&self.steps) {
            gauge.set(f64::from(step == Some(name)));
        }
    }

    /// Counts a completed self-healing run.
    pub fn healed(&self, cause: &str) {
        self.enter(None);
        for (name, counter) in CAUSES.iter().zip(&self.heals) {
            counter.increment(u64::from(cause == *name));
        }
    }
}

/// Records whether the other members would deny this one the requests that self-healing needs.
pub fn set_heal_denied(recorder: &SharedRecorder, is_denied: bool) {
    HEAL_DENIED.gauge(recorder, &[]).set(f64::from(is_denied));
}

/// Metrics for `--members-file`.
pub struct MembersFileMetrics {
    recorder: SharedRecorder,
    differs: Gauge,
    blocked: Option<Gauge>,
}

impl MembersFileMetrics {
    /// Registers the metrics.
    pub fn new(recorder: SharedRecorder) -> MembersFileMetrics {
        MembersFileMetrics {
            differs: MEMBERS_FILE_DIFFERS.gauge(&recorder, &[]),
            blocked: None,
            recorder,
        }
    }

    /// Exports whether the cluster differs from the list, and the reason and member that block a change.
    pub fn update(&mut self, differs: bool, blocker: Option<(&str, &str)>) {
        self.differs.set(f64::from(differs));
        if let Some(previous) = self.blocked.take() {
            previous.set(0.0);
        }
        if let Some((reason, member)) = blocker {
            let labels = [("reason", reason), ("member", member)];
            let gauge = MEMBERS_FILE_BLOCKED.gauge(&self.recorder, &labels);
            self.blocked.insert(gauge).set(1.0);
        }
    }
}

/// Exports whether `--auto-defrag` is enabled.
pub fn set_auto_defrag(recorder: &SharedRecorder, is_enabled: bool) {
    AUTO_DEFRAG.gauge(recorder, &[]).set(f64::from(is_enabled));
}

/// Exports a `--quota-prefix` limit.
pub fn set_prefix_limit(recorder: &SharedRecorder, prefix: &str, bytes: u64) {
    let gauge = PREFIX_LIMIT.gauge(recorder, &[("prefix", prefix)]);
    gauge.set(bytes as f64);
}
