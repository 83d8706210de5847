//! The last hour of one member's metrics and events, and the report in which the member sends them to other members.
//!
//! Charts and events are derived from the difference between consecutive readings, so no other code has to record them.
//!
//! Invariant: a history or a [parsed](Report::parse) report takes less than 200 kB, not counting its readings.

use std::collections::{BTreeMap, VecDeque};

use node_checks::{Histogram, Reading, Window, text::printable};
use serde::{Deserialize, Serialize};

/// Seconds between two points of a plot.
pub(crate) const STEP_SECS: f64 = 10.0;
/// Maximum number of points per plot, which covers one hour. The oldest points are dropped first.
const MAX_POINTS: usize = 360;
/// Maximum number of events. The oldest events are dropped first.
const MAX_EVENTS: usize = 128;
/// Maximum length of an event's text, in characters. Longer texts are truncated.
const MAX_EVENT_CHARS: usize = 64;
/// The allowed time between the two readings that form a window, in seconds. A shorter window has too few observations,
/// and a longer one does not reflect the current state.
const WINDOW: std::ops::Range<f64> = 4.0..3.0 * STEP_SECS;
/// The report format version. It only changes when the meaning of a field changes.
const FORMAT_VERSION: u32 = 1;

type Measure = fn(Window) -> Option<f64>;

/// The plots, under the names that the page uses.
const PLOTS: [(&str, Measure); 15] = [
    ("requests", |window| window.rate(|reading| reading.requests)),
    ("request_time", |window| {
        window.events(|reading| Some(&reading.request_time))?.mean()
    }),
    ("request_time_p99", |window| {
        p99(window, |reading| &reading.request_time)
    }),
    ("entries", |window| window.rate(|reading| reading.applied)),
    ("watch_events", |window| {
        window.rate(|reading| reading.watch_events)
    }),
    ("fsync", |window| {
        window.events(|reading| Some(&reading.fsync))?.mean()
    }),
    ("fsync_p99", |window| p99(window, |reading| &reading.fsync)),
    ("commit_p99", |window| {
        p99(window, |reading| &reading.commit)
    }),
    ("commit", |window| {
        window.events(|reading| Some(&reading.commit))?.mean()
    }),
    ("round_trip", |window| {
        let mean = |id: &String| {
            window
                .events(|reading| Some(&reading.links.get(id)?.round_trip))?
                .mean()
        };
        window.now.links.keys().filter_map(mean).reduce(f64::max)
    }),
    ("sent", |window| {
        let rate = |id: &String| window.link_rate(id, |link| link.sent_bytes);
        Some(window.now.links.keys().filter_map(rate).sum())
    }),
    ("size", |window| window.now.size),
    ("keys", |window| window.now.keys),
    ("cpu", |window| window.rate(|reading| reading.cpu)),
    ("memory", |window| window.now.memory),
];

/// The 99th percentile of the observations in a window. As in Prometheus, it is interpolated within its bucket and
/// never exceeds the highest bound.
pub(crate) fn p99(window: Window, histogram: fn(&Reading) -> &Histogram) -> Option<f64> {
    let events = window.events(|reading| Some(histogram(reading)))?;
    let rank = Some(0.99 * events.count).filter(|rank| *rank > 0.0)?;
    // `Histogram` only exposes its buckets through its serialized form.
    let buckets = serde_json::to_value(events).ok()?["buckets"].take();
    let mut lower_bucket = None;
    for (bound, count) in Vec::<(f64, f64)>::deserialize(buckets).ok()? {
        if count >= rank {
            let (start, before) = lower_bucket.unwrap_or_default();
            return Some(start + (bound - start) * (rank - before) / (count - before));
        }
        lower_bucket = Some((bound, count));
    }
    lower_bucket.map(|(bound, _)| bound)
}

/// A change in a member's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Event {
    /// Unix time of the first reading that shows the change.
    pub at: f64,
    /// The description, which is displayed after the member's name.
    pub what: String,
    /// The ID of the peer whose name is appended to the description.
    pub peer: Option<String>,
}

/// Plots and events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Timeline {
    /// The Unix time of each point, in whole seconds.
    pub times: VecDeque<f64>,
    pub plots: BTreeMap<String, VecDeque<Option<f32>>>,
    pub events: VecDeque<Event>,
}

/// Everything a member reports about itself. Unknown fields are ignored, and missing fields default to empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    format: u32,
    pub before: Option<Reading>,
    pub now: Reading,
    pub hour: Timeline,
}

/// The last hour of one member's plots and events, along with the readings from which the two latest points were
/// computed.
#[derive(Default)]
pub(crate) struct History {
    readings: VecDeque<Reading>,
    timeline: Timeline,
}

impl History {
    /// Creates a history that continues from `report`. `report_time` is the time of that report on the local clock.
    pub(crate) fn continue_from(report: &Report, report_time: f64) -> History {
        let mut timeline = report.hour.clone();
        let shift = (report_time - report.now.at).round();
        timeline.times.iter_mut().for_each(|time| *time += shift);
        timeline
            .events
            .iter_mut()
            .for_each(|event| event.at += shift);
        History {
            readings: VecDeque::new(),
            timeline,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.readings.is_empty()
    }

    /// Adds a point to the plots for a new reading, unless the previous reading is less than `STEP_SECS` seconds old.
    pub(crate) fn add(&mut self, now: &Reading) {
        if let Some(last) = self.readings.back() {
            // Allow for a timer that fires slightly early, and for a clock that was set back.
            if (0.0..0.9 * STEP_SECS).contains(&(now.at - last.at)) {
                return;
            }
            if let Some(window) =
                Window::new(last, now).filter(|window| window.seconds() < WINDOW.end)
            {
                self.timeline.add(window);
            }
        }
        self.readings.push_back(now.clone());
        keep_last(&mut self.readings, 2);
    }

    /// Builds a report with `now` as its latest reading.
    pub(crate) fn report(&self, now: Reading) -> Report {
        let before = self
            .readings
            .iter()
            .rfind(|before| WINDOW.contains(&(now.at - before.at)));
        Report {
            format: FORMAT_VERSION,
            before: before.cloned(),
            now,
            hour: self.timeline.clone(),
        }
    }
}

impl Timeline {
    fn add(&mut self, window: Window) {
        let timestamp = window.now.at.round();
        // The system clock was set back.
        if self.times.back() > Some(&timestamp) {
            *self = Timeline::default();
        }
        self.times.push_back(timestamp);
        for (name, measure) in PLOTS {
            let plot = self.plots.entry(name.into()).or_default();
            plot.push_back(measure(window).map(|value| value as f32));
        }
        let events = changes(window).into_iter();
        self.events.extend(events.map(|(description, peer)| Event {
            at: timestamp,
            what: description,
            peer,
        }));
        self.enforce_limits();
    }

    fn enforce_limits(&mut self) {
        self.plots
            .retain(|name, _| PLOTS.iter().any(|(known, _)| known == name));
        keep_last(&mut self.times, MAX_POINTS);
        self.plots
            .values_mut()
            .for_each(|plot| keep_last(plot, MAX_POINTS));
        keep_last(&mut self.events, MAX_EVENTS);
    }
}

fn keep_last<T>(queue: &mut VecDeque<T>, count: usize) {
    queue.drain(..queue.len().saturating_sub(count));
    queue.shrink_to(2 * count);
}

/// Derives the events between two readings, each with the peer it concerns, if any.
fn changes(window: Window) -> Vec<(String, Option<String>)> {
    let Window { before, now } = window;
    let changed_to = |state: fn(&Reading) -> Option<bool>, new_value: bool| {
        state(before) == Some(!new_value) && state(now) == Some(new_value)
    };
    let is_healthy = |reading: &Reading| Some(reading.fault.is_none());
    let has_alarm = |reading: &Reading| {
        Some(
            reading
                .alarms
                .iter()
                .any(|alarm| Some(&alarm.member) == reading.id.as_ref()),
        )
    };
    let mut events = Vec::new();
    for (has_happened, description) in [
        (
            changed_to(|reading| reading.is_leader, true),
            "became the leader",
        ),
        (
            changed_to(|reading| reading.has_leader, false),
            "lost its leader",
        ),
        (
            changed_to(|reading| reading.has_leader, true),
            "has a leader again",
        ),
        (
            window.growth(|reading| reading.leader_changes) > Some(1.0),
            "saw several elections",
        ),
        (changed_to(is_healthy, false), "became unhealthy"),
        (changed_to(is_healthy, true), "is healthy again"),
        (changed_to(has_alarm, true), "raised an alarm"),
        (changed_to(has_alarm, false), "no longer has an alarm"),
        (
            window.growth(|reading| reading.backups) > Some(0.0),
            "sent a backup",
        ),
    ] {
        events.extend(has_happened.then(|| (description.into(), None)));
    }
    for (id, link) in &now.links {
        let Some(earlier) = before.links.get(id) else {
            continue;
        };
        for (has_happened, description) in [
            (earlier.is_active && !link.is_active, "lost its link to"),
            (
                !earlier.is_active && link.is_active,
                "established a link to",
            ),
            (link.snapshots > earlier.snapshots, "sent a snapshot to"),
        ] {
            events.extend(has_happened.then(|| (description.into(), Some(id.clone()))));
        }
    }
    events
}

impl Report {
    /// Parses another member's report, bounds its size, and makes its strings [printable].
    pub(crate) fn parse(json: &[u8]) -> Result<Report, String> {
        let malformed = |error| format!("the member's console data is malformed: {error}");
        let mut report: Report = serde_json::from_slice(json).map_err(malformed)?;
        if report.format != FORMAT_VERSION {
            return Err(format!(
                "the member's console data has the unknown format {}",
                report.format
            ));
        }
        report.before = report.before.map(Reading::bounded);
        report.now = report.now.bounded();
        report.hour.enforce_limits();
        for event in &mut report.hour.events {
            for text in event.peer.iter_mut().chain([&mut event.what]) {
                *text = printable(&*text, MAX_EVENT_CHARS);
            }
        }
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use node_checks::{Kind, Link};
    use serde_json::json;

    use super::*;

    /// A member with 50 requests a second.
    fn reading(timestamp: f64) -> Reading {
        Reading {
            at: timestamp,
            kind: Some(Kind::NodeBin),
            is_leader: Some(false),
            requests: Some(50.0 * timestamp),
            links: [("b".into(), Link::default())].into(),
            ..Reading::default()
        }
    }

    fn history(times: impl IntoIterator<Item = i32>) -> History {
        let mut history = History::default();
        times
            .into_iter()
            .for_each(|timestamp| history.add(&reading(timestamp.into())));
        history
    }

    #[test]
    fn history_keeps_one_point_per_step_for_the_last_hour() {
        let Timeline { times, plots, .. } = history((0..=7200).step_by(5)).timeline;
        assert_eq!((times.len(), times[0], times[359]), (360, 3610.0, 7200.0));
        assert_eq!(plots["requests"], [Some(50.0); 360]);
        assert_eq!(plots["fsync"], [None; 360]);
    }

    #[test]
    fn p99_covers_only_the_window() {
        let reading = |timestamp: f64, [fast, slow, count]: [u32; 3]| Reading {
            at: timestamp,
            fsync: serde_json::from_value(
                json!({ "buckets": [[1, fast], [3, slow]], "count": count }),
            )
            .unwrap(),
            ..Reading::default()
        };
        let before = reading(0.0, [0, 500, 500]);
        let p99_for = |counts| {
            p99(Window::new(&before, &reading(10.0, counts))?, |reading| {
                &reading.fsync
            })
        };
        assert_eq!(p99_for([0, 500, 500]), None);
        assert_eq!(p99_for([100, 600, 600]), Some(0.99));
        assert_eq!(p99_for([98, 600, 600]), Some(2.0));
        assert_eq!(p99_for([90, 590, 600]), Some(3.0));
    }

    #[test]
    fn a_pause_leaves_a_gap_and_a_clock_rollback_resets_the_history() {
        assert_eq!(history([0, 10, 500, 510]).timeline.times, [10.0, 510.0]);
        assert_eq!(history([500, 510, 100, 110]).timeline.times, [110.0]);
    }

    #[test]
    fn history_can_be_continued_from_a_report() {
        let mut next = History::continue_from(&history([0, 10]).report(reading(15.0)), 115.0);
        [120.0, 130.0]
            .into_iter()
            .for_each(|timestamp| next.add(&reading(timestamp)));
        assert_eq!(next.timeline.times, [110.0, 130.0]);
    }

    #[test]
    fn a_report_compares_with_a_sample_that_is_neither_too_recent_nor_too_old() {
        let history = history([0, 10]);
        let window_start = |timestamp| {
            history
                .report(reading(timestamp))
                .before
                .map(|before| before.at)
        };
        assert_eq!(
            [11.0, 15.0, 60.0].map(window_start),
            [Some(0.0), Some(10.0), None]
        );
    }

    #[test]
    fn leadership_and_peer_link_changes_are_recorded_as_timeline_events() {
        let mut history = history([0]);
        let mut now = reading(10.0);
        now.is_leader = Some(true);
        now.links
            .values_mut()
            .for_each(|link| link.is_active = true);
        history.add(&now);
        now.at = 20.0;
        history.add(&now);
        let events = history.timeline.events.iter();
        let events: Vec<_> = events
            .map(|event| (event.at, &*event.what, event.peer.as_deref()))
            .collect();
        assert_eq!(
            events,
            [
                (10.0, "became the leader", None),
                (10.0, "established a link to", Some("b"))
            ]
        );
    }

    #[test]
    fn a_peer_report_is_bounded_and_may_have_unknown_fields() {
        let parse = |json: serde_json::Value| Report::parse(json.to_string().as_bytes());
        let local = history([0, 10]).report(reading(15.0));
        assert_eq!(parse(json!(local)), Ok(local));

        let event = json!({ "what": "\u{202e}".repeat(100) });
        let plots = json!({ "cpu": vec![1; 5000], "other": [1] });
        let hour = json!({ "times": vec![1; 5000], "plots": plots, "events": vec![event; 500] });
        let hour = parse(json!({ "format": 1, "newer": true, "hour": hour }))
            .unwrap()
            .hour;
        let sizes = [
            hour.times.len(),
            hour.plots.len(),
            hour.plots["cpu"].len(),
            hour.events.len(),
        ];
        assert_eq!(sizes, [MAX_POINTS, 1, MAX_POINTS, MAX_EVENTS]);
        assert_eq!(hour.events[0].what, r"\u202e".repeat(MAX_EVENT_CHARS) + "…");
        assert!(
            parse(json!({ "format": 2 }))
                .unwrap_err()
                .contains("format 2")
        );
    }
}
