//! What the clients saw during a fault, and the rule for "ours is worse than Go's".
//!
//! Our cluster is worse than Go's in three cases:
//!
//! - It loses a write or answers wrongly, even if Go's does too.
//! - It loses a lease that Go's keeps, or its clients get an error that Go's do not get.
//! - It takes longer than Go's by more than the noise of a run.

use std::{collections::BTreeSet, time::Duration};

use super::probes::Probes;

/// Timeout of a call and of a probe.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// Time to live of the lease that nobody renews.
pub const ABANDONED_TTL: Duration = Duration::from_secs(4);
/// What chance adds to a wait. An election takes one to two seconds, a split vote repeats it, and a client notices its
/// end only after a timeout.
const CHANCE: Duration = Duration::from_secs(3);

/// What the clients of one cluster saw.
#[derive(Clone, Debug, Default)]
pub struct ClientRecord {
    /// Number of acknowledged puts.
    pub puts: usize,
    /// The longest put, read and renewal, with all retries.
    pub put: Duration,
    pub read: Duration,
    pub renewal: Duration,
    /// The longest time from the acknowledgement of a put to its event.
    pub event: Duration,
    /// Whether the renewed lease ended.
    pub lost_lease: bool,
    /// How long the abandoned lease lived.
    pub abandoned: Duration,
    /// How long the faulty member answered no linearizable read.
    pub unserved: Duration,
    /// How long each of its probes failed.
    pub failing: Probes<Duration>,
    /// How long each probe misled. `/livez` misleads if it fails while the member serves, because the member is then
    /// killed. The others mislead if they pass while it does not serve, because it then gets clients.
    pub misleading: Probes<Duration>,
    /// Whether the faulty member ended in the first half of the fault.
    pub ended: bool,
    /// Time from the end of the fault until all members were healthy.
    pub recovery: Duration,
    /// The errors of clients that know only one member, and repeat no call.
    pub errors: BTreeSet<String>,
    /// What must never happen: lost writes, stale reads, missed events, no recovery.
    pub wrong: Vec<String>,
}

/// A line of the table.
struct Time {
    name: &'static str,
    of: fn(&ClientRecord) -> Duration,
    /// By how much ours may be longer; `None` if longer is not worse.
    tolerance: Option<Duration>,
}

const TIMES: [Time; 15] = [
    judged("longest put", |seen| seen.put),
    judged("longest read", |seen| seen.read),
    judged("latest event", |seen| seen.event),
    judged("longest renewal", |seen| seen.renewal),
    Time {
        // A new leader gives each lease its whole time again, and a handover is no fault.
        tolerance: Some(CHANCE.saturating_add(ABANDONED_TTL)),
        ..judged("life of the abandoned lease", |seen| seen.abandoned)
    },
    // A member may send its clients away. The lines above show what that costs them.
    shown("faulty member answers no read", |seen| seen.unserved),
    shown("/health fails", |seen| seen.failing.health),
    shown("/readyz fails", |seen| seen.failing.readyz),
    shown("/livez fails", |seen| seen.failing.livez),
    shown("gRPC health fails", |seen| seen.failing.grpc),
    judged("/health passes, reads fail", |seen| seen.misleading.health),
    judged("/readyz passes, reads fail", |seen| seen.misleading.readyz),
    judged("gRPC health passes, reads fail", |seen| {
        seen.misleading.grpc
    }),
    judged("/livez fails, reads work", |seen| seen.misleading.livez),
    judged("recovery", |seen| seen.recovery),
];

const fn judged(name: &'static str, of: fn(&ClientRecord) -> Duration) -> Time {
    Time {
        name,
        of,
        tolerance: Some(CHANCE),
    }
}

const fn shown(name: &'static str, of: fn(&ClientRecord) -> Duration) -> Time {
    Time {
        name,
        of,
        tolerance: None,
    }
}

impl ClientRecord {
    /// Adds a round of probes that stands for this much time. `serves` says whether the member answered a read.
    pub fn add_probes(&mut self, passes: Probes<bool>, serves: bool, time: Duration) {
        let add = |sum: &mut Duration, counts: bool| *sum += time * u32::from(counts);
        add(&mut self.unserved, !serves);
        add(&mut self.failing.health, !passes.health);
        add(&mut self.failing.readyz, !passes.readyz);
        add(&mut self.failing.livez, !passes.livez);
        add(&mut self.failing.grpc, !passes.grpc);
        add(&mut self.misleading.health, passes.health && !serves);
        add(&mut self.misleading.readyz, passes.readyz && !serves);
        add(&mut self.misleading.livez, !passes.livez && serves);
        add(&mut self.misleading.grpc, passes.grpc && !serves);
    }
}

impl Time {
    fn is_worse(&self, ours: &ClientRecord, go: &ClientRecord) -> bool {
        let excess = (self.of)(ours).saturating_sub((self.of)(go));
        self.tolerance.is_some_and(|tolerance| excess > tolerance)
    }

    fn text(&self, seen: &ClientRecord) -> String {
        format!("{:.1} s", (self.of)(seen).as_secs_f64())
    }
}

/// Everything but timings in which ours is worse.
pub fn losses(ours: &ClientRecord, go: &ClientRecord) -> Vec<String> {
    let mut worse = ours.wrong.clone();
    worse.extend(ours.errors.difference(&go.errors).cloned());
    if loses_lease_alone(ours, go) {
        worse.push("the renewed lease ended".into());
    }
    worse
}

/// Everything in which ours is worse.
pub fn worse(ours: &ClientRecord, go: &ClientRecord) -> Vec<String> {
    let mut worse = losses(ours, go);
    for time in TIMES.iter().filter(|time| time.is_worse(ours, go)) {
        let ours = time.text(ours);
        let go = time.text(go);
        worse.push(format!("{}: {ours}, Go {go}", time.name));
    }
    worse
}

fn loses_lease_alone(ours: &ClientRecord, go: &ClientRecord) -> bool {
    ours.lost_lease && !go.lost_lease
}

/// Ours beside Go's, with a mark where ours is worse.
pub fn table(title: &str, ours: &ClientRecord, go: &ClientRecord) -> String {
    let mut lines = vec![format!("== {title:<31} {:>8} {:>8}", "ours", "Go")];
    let mut add = |name: &str, text: &dyn Fn(&ClientRecord) -> String, is_worse: bool| {
        let mark = if is_worse { "  WORSE" } else { "" };
        lines.push(format!(
            "   {name:<31} {:>8} {:>8}{mark}",
            text(ours),
            text(go)
        ));
    };
    let yes = |holds: bool| if holds { "yes" } else { "no" }.to_string();
    add("acknowledged puts", &|seen| seen.puts.to_string(), false);
    let is_worse = !ours.errors.is_subset(&go.errors);
    add(
        "kinds of errors for users",
        &|seen| seen.errors.len().to_string(),
        is_worse,
    );
    add("faulty member ends", &|seen| yes(seen.ended), false);
    let is_worse = loses_lease_alone(ours, go);
    add("renewed lease ends", &|seen| yes(seen.lost_lease), is_worse);
    for time in &TIMES {
        add(time.name, &|seen| time.text(seen), time.is_worse(ours, go));
    }
    lines.extend(
        ours.wrong
            .iter()
            .map(|what| format!("   ours: {what}  WRONG")),
    );
    lines.extend(go.wrong.iter().map(|what| format!("   Go: {what}")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(change: impl FnOnce(&mut ClientRecord)) -> ClientRecord {
        let mut seen = ClientRecord::default();
        change(&mut seen);
        seen
    }

    /// Ten seconds in which all probes give one answer.
    fn probed(pass: bool, serves: bool) -> ClientRecord {
        let passes = Probes {
            health: pass,
            readyz: pass,
            livez: pass,
            grpc: pass,
        };
        seen(|seen| seen.add_probes(passes, serves, Duration::from_secs(10)))
    }

    #[test]
    fn a_wait_is_worse_only_beyond_chance() {
        let waits: [fn(&mut ClientRecord) -> &mut Duration; 5] = [
            |seen| &mut seen.put,
            |seen| &mut seen.read,
            |seen| &mut seen.event,
            |seen| &mut seen.renewal,
            |seen| &mut seen.recovery,
        ];
        for wait in waits {
            let of = |ms| seen(|seen| *wait(seen) = Duration::from_millis(ms));
            assert!(worse(&of(4500), &of(1500)).is_empty());
            assert!(worse(&of(0), &of(16_000)).is_empty());
            let found = worse(&of(4600), &of(1500));
            assert!(found.len() == 1 && found[0].ends_with(": 4.6 s, Go 1.5 s"));
        }
    }

    #[test]
    fn a_lost_write_is_worse_even_if_go_loses_it_too() {
        let lost = seen(|seen| seen.wrong.push("lost".into()));
        assert_eq!(worse(&lost, &lost), ["lost"]);
        assert!(worse(&ClientRecord::default(), &lost).is_empty());
    }

    #[test]
    fn an_error_is_worse_unless_go_has_it_too() {
        let failed = seen(|seen| seen.errors = ["a put: Unavailable".into()].into());
        let well = ClientRecord::default();
        assert_eq!(losses(&failed, &well), ["a put: Unavailable"]);
        assert!(losses(&failed, &failed).is_empty() && losses(&well, &failed).is_empty());
    }

    #[test]
    fn a_renewed_lease_must_live_where_gos_does() {
        let lost = seen(|seen| seen.lost_lease = true);
        let kept = ClientRecord::default();
        assert_eq!(worse(&lost, &kept), ["the renewed lease ended"]);
        assert!(worse(&lost, &lost).is_empty() && worse(&kept, &lost).is_empty());
    }

    #[test]
    fn an_abandoned_lease_may_outlive_a_handover_but_not_the_fault() {
        let lives = |seconds| seen(|seen| seen.abandoned = Duration::from_secs(seconds));
        assert!(worse(&lives(8), &lives(3)).is_empty());
        assert_eq!(worse(&lives(16), &lives(7)).len(), 1);
    }

    #[test]
    fn a_probe_is_worse_if_it_misleads_not_if_it_fails() {
        let well = probed(true, true);
        let down = probed(false, false);
        assert!(worse(&down, &well).is_empty() && worse(&well, &down).is_empty());
        let silent = probed(true, false);
        assert_eq!(worse(&silent, &down).len(), 3);
        assert!(worse(&silent, &silent).is_empty());
        assert_eq!(
            worse(&probed(false, true), &well),
            ["/livez fails, reads work: 10.0 s, Go 0.0 s"]
        );
    }

    #[test]
    fn the_table_marks_what_is_worse() {
        let table = table("row", &probed(false, true), &probed(true, true));
        let marked: Vec<_> = table
            .lines()
            .filter(|line| line.ends_with("WORSE"))
            .collect();
        assert!(marked.len() == 1 && marked[0].contains("/livez fails, reads work"));
    }
}
