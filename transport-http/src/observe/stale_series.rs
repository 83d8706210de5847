//! Hides the metric series of removed peers.
//!
//! Invariant: a series is hidden only while no handle to it exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use parking_lot::Mutex;
use transport_core::MemberId;

/// Limits metric cardinality for remotes that are learned from request headers. Over the transport's lifetime, at most
/// this many get their own series. Further remotes share the label value `other`.
const MAX_DISCOVERED_REMOTES: usize = 1024;
const OTHER: &str = "other";
/// The labels that hold a peer's ID.
const LABELS: [&str; 3] = ["Remote", "To", "From"];

/// Tracks the metric series that belong to removed peers and remotes. Clones share the same state.
///
/// A recorder cannot delete a series. Pass each scrape through [`strip`](StaleSeries::strip) to leave these series out.
/// They reappear, with their old counts, when the peer is added again.
#[derive(Clone, Default)]
pub struct StaleSeries(Arc<Mutex<Labels>>);

#[derive(Default)]
struct Labels {
    /// Labels in use, and the number of handles to each.
    live: BTreeMap<String, usize>,
    stale: BTreeSet<String>,
    discovered: BTreeSet<u64>,
}

/// A handle to a peer's label value. The peer's series are hidden once the last handle is dropped.
pub(crate) struct RemoteLabel {
    label: String,
    series: StaleSeries,
}

impl RemoteLabel {
    pub(crate) fn as_str(&self) -> &str {
        &self.label
    }
}

impl Drop for RemoteLabel {
    fn drop(&mut self) {
        let mut series = self.series.0.lock();
        if let Some(count) = series.live.get_mut(&self.label) {
            *count -= 1;
            if *count == 0 {
                series.live.remove(&self.label);
                series.stale.insert(std::mem::take(&mut self.label));
            }
        }
    }
}

impl StaleSeries {
    pub(crate) fn register(&self, id: MemberId) -> RemoteLabel {
        self.label(id.to_string())
    }

    pub(crate) fn register_bounded(&self, id: MemberId) -> RemoteLabel {
        let mut series = self.0.lock();
        let is_known = series.discovered.contains(&id.0);
        let has_own_label = is_known || series.discovered.len() < MAX_DISCOVERED_REMOTES;
        if has_own_label {
            series.discovered.insert(id.0);
        }
        drop(series);
        self.label(if has_own_label {
            id.to_string()
        } else {
            OTHER.to_owned()
        })
    }

    fn label(&self, label: String) -> RemoteLabel {
        let mut series = self.0.lock();
        series.stale.remove(&label);
        *series.live.entry(label.clone()).or_default() += 1;
        RemoteLabel {
            label,
            series: self.clone(),
        }
    }

    /// Removes the series of removed peers and remotes from the text of a metrics scrape.
    pub fn strip(&self, text: String) -> String {
        let series = self.0.lock();
        if series.stale.is_empty() {
            return text;
        }
        let is_shown = |line: &&str| !is_stale(line, &series.stale);
        text.split_inclusive('\n').filter(is_shown).collect()
    }
}

fn is_stale(line: &str, stale: &BTreeSet<String>) -> bool {
    let is_peer_metric = line.starts_with("etcd_network_") || line.starts_with("rafthttp_");
    let Some((_, labels)) = line.split_once('{').filter(|_| is_peer_metric) else {
        return false;
    };
    // Our IDs and names contain no quotes, so a quote always ends a value.
    let mut parts = labels.split('"');
    while let (Some(name), Some(value)) = (parts.next(), parts.next()) {
        let name = name.trim_start_matches(',').trim_end_matches('=');
        if LABELS.contains(&name) && stale.contains(value) {
            return true;
        }
    }
    false
}

impl fmt::Debug for StaleSeries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EndedSeries")
            .field(&self.0.lock().stale)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# TYPE etcd_network_active_peers gauge\n\
        etcd_network_active_peers{Local=\"a\",Remote=\"b\"} 1\n\
        etcd_network_active_peers{Local=\"a\",Remote=\"c\"} 1\n\
        etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"+Inf\"} 4\n\
        rafthttp_queue_bytes{queue=\"b\",Remote=\"b\"} 0\n\
        other{To=\"b\"} 1\n";

    fn visible_lines(series: &StaleSeries) -> Vec<usize> {
        let text = series.strip(TEXT.to_owned());
        let line_index = |line: &str| TEXT.lines().position(|known| known == line).unwrap();
        text.lines().map(line_index).collect()
    }

    #[test]
    fn a_peers_metrics_are_hidden_once_its_last_registration_is_dropped() {
        let series = StaleSeries::default();
        let peer = series.register(MemberId(0xb));
        let remote = series.register(MemberId(0xb));
        let _other = series.register(MemberId(0xc));
        assert_eq!(visible_lines(&series), [0, 1, 2, 3, 4, 5]);
        drop(peer);
        assert_eq!(visible_lines(&series), [0, 1, 2, 3, 4, 5]);
        drop(remote);
        assert_eq!(visible_lines(&series), [0, 2, 5]);
        let _readded = series.register(MemberId(0xb));
        assert_eq!(visible_lines(&series), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn discovered_remotes_beyond_the_limit_share_a_label() {
        let series = StaleSeries::default();
        for id in 1..=MAX_DISCOVERED_REMOTES as u64 {
            assert_eq!(
                series.register_bounded(MemberId(id)).as_str(),
                format!("{id:x}")
            );
        }
        assert_eq!(series.register_bounded(MemberId(9999)).as_str(), OTHER);
        assert_eq!(series.register_bounded(MemberId(7)).as_str(), "7");
        assert_eq!(series.register(MemberId(9999)).as_str(), "270f");
    }
}
