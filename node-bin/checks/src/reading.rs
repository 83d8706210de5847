//! The numbers of one member at one moment.
//!
//! Members send readings to each other as JSON. So a field is never renamed, and a missing one is `None`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{histogram::Histogram, text::printable};

/// Most entries of a list or map in a reading. Beyond it, further ones are ignored.
pub(crate) const ENTRIES_MAX: usize = 32;
/// Longest text in a reading, in characters. Beyond it, the text is cut.
const WORD_CHARS_MAX: usize = 32;

/// Which server a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// This one.
    Ours,
    /// Go's etcd.
    Go,
}

/// An alarm of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    /// The id of the member that it is about.
    pub member: String,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// The numbers of one member at one moment. Ids are hexadecimal, times are seconds, and sizes are bytes. Counters count
/// from the start of the process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "`scrape` names the metric of each field")]
pub struct Reading {
    /// Unix time of the reading.
    pub at: f64,
    /// `None` without metrics.
    pub kind: Option<Kind>,
    pub id: Option<String>,
    pub version: Option<String>,
    /// Unix time of the start of the process.
    pub started: Option<f64>,

    pub has_leader: Option<bool>,
    pub is_leader: Option<bool>,
    pub leader_changes: Option<f64>,
    pub late_heartbeats: Option<f64>,
    pub applied: Option<f64>,
    pub pending: Option<f64>,
    /// The cause for which one of ours is unwell.
    pub trouble: Option<String>,
    pub is_behind: bool,
    pub alarms: Vec<Alarm>,
    /// No metric has it.
    pub is_downgrading: bool,

    pub fsync: Histogram,
    pub commit: Histogram,
    /// The time that apply has waited for our database.
    pub store_wait: Option<f64>,
    /// The times of applying and of reading.
    pub work: Histogram,
    pub slow_applies: Option<f64>,
    pub requests: Option<f64>,
    pub request_time: Histogram,
    pub backups: Option<f64>,

    pub size: Option<f64>,
    pub size_in_use: Option<f64>,
    pub quota: Option<f64>,
    pub keys: Option<f64>,
    pub revision: Option<f64>,
    pub compact_revision: Option<f64>,
    /// Unix time of the last compaction; 0 for none.
    pub compacted: Option<f64>,
    /// No metric has it.
    pub leases: Option<f64>,
    pub watchers: Option<f64>,
    pub slow_watchers: Option<f64>,
    pub watch_events: Option<f64>,

    pub cpu: Option<f64>,
    pub memory: Option<f64>,
    pub files: Option<f64>,
    pub files_max: Option<f64>,

    /// From all peers, link heartbeats included.
    pub received_bytes: Option<f64>,
    pub snapshots_in_flight: Option<f64>,
    /// By the id of the peer.
    pub links: BTreeMap<String, Link>,
}

/// A member's half of its link to one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// Whether the peer is reachable by any channel.
    pub is_active: bool,
    /// Whether the peer reads both streams of this member. Only ours know that.
    pub is_attached: Option<bool>,
    /// The times of probes.
    pub round_trip: Histogram,
    /// Bytes sent to the peer.
    pub sent_bytes: f64,
    /// Failed sends.
    pub send_failures: f64,
    /// Snapshots that the peer has accepted.
    pub snapshots: f64,
    /// Bytes that wait to be sent, with the rest of a snapshot. Only ours know that, and the following.
    pub queue_bytes: Option<f64>,
    /// Dropped messages by reason.
    pub drops: BTreeMap<String, f64>,
    /// Lost streams from the peer by cause.
    pub reconnects: BTreeMap<String, f64>,
    /// Failed dials by cause.
    pub dial_failures: BTreeMap<String, f64>,
}

impl Reading {
    /// The time for which the member has run.
    pub fn uptime(&self) -> Option<f64> {
        Some((self.at - self.started?).max(0.0))
    }

    /// Limits the size of a reading from another process, and makes its texts [printable].
    pub fn bounded(mut self) -> Reading {
        let word = |text: &mut String| *text = printable(&*text, WORD_CHARS_MAX);
        let texts = [&mut self.id, &mut self.version, &mut self.trouble];
        texts.into_iter().flatten().for_each(word);
        self.alarms.truncate(ENTRIES_MAX);
        for alarm in &mut self.alarms {
            word(&mut alarm.member);
            word(&mut alarm.kind);
        }
        let histograms = [
            &mut self.fsync,
            &mut self.commit,
            &mut self.work,
            &mut self.request_time,
        ];
        histograms.into_iter().for_each(Histogram::bound);
        bound(&mut self.links);
        for link in self.links.values_mut() {
            link.round_trip.bound();
            let counts = [
                &mut link.drops,
                &mut link.reconnects,
                &mut link.dial_failures,
            ];
            counts.into_iter().for_each(bound);
        }
        self
    }
}

fn bound<T>(map: &mut BTreeMap<String, T>) {
    let entries = std::mem::take(map).into_iter().take(ENTRIES_MAX);
    map.extend(entries.map(|(key, value)| (printable(key, WORD_CHARS_MAX), value)));
}
