//! Readings: the metrics of one member at one point in time.
//!
//! Members exchange readings as JSON, so fields are never renamed, and missing fields default to `None`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{histogram::Histogram, text::printable};

/// Maximum number of entries in each list or map of a reading. Additional entries are ignored.
pub(crate) const MAX_ENTRIES: usize = 32;
/// Maximum length of a string in a reading, in characters. Longer strings are truncated.
const MAX_STRING_CHARS: usize = 32;
/// Maximum length of a prefix or flag name, in characters. Longer names are truncated.
const MAX_NAME_CHARS: usize = 100;

/// The server implementation that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// node-bin.
    #[serde(rename = "ours")]
    NodeBin,
    /// Upstream etcd.
    #[serde(rename = "go")]
    Etcd,
}

/// An active cluster alarm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    /// The ID of the member that the alarm refers to.
    pub member: String,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// The metrics of one member at one point in time. IDs are hexadecimal, times are in seconds, and sizes are in bytes.
/// Counters are cumulative since the process started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "`scrape` names the metric of each field")]
pub struct Reading {
    /// Unix time of the reading.
    pub at: f64,
    /// `None` if the member's metrics are unavailable.
    pub kind: Option<Kind>,
    pub id: Option<String>,
    pub version: Option<String>,
    /// The process start time, in Unix seconds.
    pub started: Option<f64>,

    pub has_leader: Option<bool>,
    pub is_leader: Option<bool>,
    pub leader_changes: Option<f64>,
    pub late_heartbeats: Option<f64>,
    pub applied: Option<f64>,
    pub pending: Option<f64>,
    /// The fault that makes a node-bin member unhealthy, if any.
    #[serde(rename = "trouble")]
    pub fault: Option<String>,
    pub is_behind: bool,
    pub alarms: Vec<Alarm>,
    /// Whether a cluster downgrade is in progress. This cannot be read from metrics.
    pub is_downgrading: bool,

    pub fsync: Histogram,
    pub commit: Histogram,
    /// Total time that a node-bin member has spent waiting for its database while applying entries.
    pub store_wait: Option<f64>,
    /// Apply and range durations, combined.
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
    /// The number of leases. This cannot be read from metrics.
    pub leases: Option<f64>,
    pub watchers: Option<f64>,
    pub slow_watchers: Option<f64>,
    pub watch_events: Option<f64>,

    pub cpu: Option<f64>,
    pub memory: Option<f64>,
    pub files: Option<f64>,
    pub files_max: Option<f64>,

    /// Bytes received from all peers, including link heartbeats.
    pub received_bytes: Option<f64>,
    pub snapshots_in_flight: Option<f64>,
    /// Links to peers, keyed by peer ID.
    pub links: BTreeMap<String, Link>,

    /// Bytes of Raft messages received, keyed by sender ID. Link heartbeats are counted under ID 0.
    pub received_from: BTreeMap<String, f64>,
    pub certificates: BTreeMap<String, Validity>,
    pub prefixes: BTreeMap<String, Prefix>,
    /// Whether the member runs with `--self-heal`.
    pub can_heal: bool,
    pub heal_step: Option<String>,
    pub is_heal_denied: bool,
    pub heals: f64,
    /// Whether the cluster's membership differs from the member's members file. `None` without `--members-file`.
    pub list_differs: Option<bool>,
    /// What prevents the cluster from matching the members file: the reason, and the name of the member concerned.
    pub list_blocker: Option<[String; 2]>,
    /// Whether `--auto-defrag` is enabled. `None` for etcd members.
    pub auto_defrag: Option<bool>,
    /// The Unix time up to which the continuous backup covers writes. It is set only with `--backup-url`, and is 0
    /// until the first base snapshot is stored.
    pub backup_covered: Option<f64>,
    /// Failed attempts to write to the continuous backup's bucket or directory.
    pub backup_upload_failures: f64,
    pub pending_events: Option<f64>,
    pub watch_requests: Option<f64>,
    /// Requests that admission control has rejected. This and the next two fields are zero for etcd members.
    pub rejected: f64,
    /// Requests that admission control is holding back now.
    pub waiting: f64,
    /// Total seconds for which requests were held back.
    pub waited: f64,
}

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Validity {
    /// The certificate's `notBefore` time.
    pub begin: f64,
    /// The certificate's `notAfter` time.
    pub end: f64,
}

/// The usage and limit of one `--quota-prefix` prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "`scrape` names the metric of each field")]
pub struct Prefix {
    pub bytes: f64,
    pub limit: Option<f64>,
    pub refusals: f64,
}

/// One member's view of its link to a peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// Whether the peer is reachable by any channel.
    pub is_active: bool,
    /// Whether the peer has opened both of the streams on which this member sends to it. Only reported by node-bin.
    pub is_attached: Option<bool>,
    /// Probe round-trip times.
    pub round_trip: Histogram,
    /// Bytes sent to the peer.
    pub sent_bytes: f64,
    /// Failed sends.
    pub send_failures: f64,
    /// Snapshots that the peer has accepted.
    pub snapshots: f64,
    /// Bytes queued for sending, including the remainder of a snapshot. This and the following fields are only reported
    /// by node-bin.
    pub queue_bytes: Option<f64>,
    /// Dropped messages by reason.
    pub drops: BTreeMap<String, f64>,
    /// Disconnects of streams from the peer, by cause.
    pub reconnects: BTreeMap<String, f64>,
    /// Failed dials by cause.
    pub dial_failures: BTreeMap<String, f64>,
}

impl Reading {
    /// The member's uptime in seconds.
    pub fn uptime(&self) -> Option<f64> {
        Some((self.at - self.started?).max(0.0))
    }

    /// Bounds the size of a reading received from another process, and makes its strings [printable].
    pub fn bounded(mut self) -> Reading {
        let sanitize = |text: &mut String| *text = printable(&*text, MAX_STRING_CHARS);
        let texts = [&mut self.id, &mut self.version, &mut self.fault];
        texts.into_iter().flatten().for_each(sanitize);
        self.alarms.truncate(MAX_ENTRIES);
        for alarm in &mut self.alarms {
            sanitize(&mut alarm.member);
            sanitize(&mut alarm.kind);
        }
        let histograms = [
            &mut self.fsync,
            &mut self.commit,
            &mut self.work,
            &mut self.request_time,
        ];
        histograms.into_iter().for_each(Histogram::truncate);
        bound_names(&mut self.received_from);
        bound_names(&mut self.certificates);
        bound_names(&mut self.prefixes);
        let names = self.list_blocker.iter_mut().flatten();
        for name in names.chain(&mut self.heal_step) {
            *name = printable(&*name, MAX_NAME_CHARS);
        }
        bound(&mut self.links);
        for link in self.links.values_mut() {
            link.round_trip.truncate();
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
    let entries = std::mem::take(map).into_iter().take(MAX_ENTRIES);
    map.extend(entries.map(|(key, value)| (printable(key, MAX_STRING_CHARS), value)));
}

/// Like [`bound`], for longer keys that have already been escaped once.
fn bound_names<T>(map: &mut BTreeMap<String, T>) {
    let entries = std::mem::take(map).into_iter().take(MAX_ENTRIES);
    let sanitize = |key: String| printable(key, MAX_NAME_CHARS).replace(r"\\", r"\");
    map.extend(entries.map(|(key, value)| (sanitize(key), value)));
}
