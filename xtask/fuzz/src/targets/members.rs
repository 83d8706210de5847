//! The parsers of the members file, and of what members report about themselves.

use node_checks::Reading;
use node_config::cluster::InitialCluster;
use node_lifecycle::fuzzing::{canonical_list, canonical_report};

/// Maximum number of peers, and of alarms, in a reading.
const MAX_ENTRIES: usize = 32;

/// An accepted list must be a valid `--initial-cluster`. Order, spacing and comments must not change it.
pub fn members_file(data: &[u8]) {
    let Some(list) = canonical_list(&String::from_utf8_lossy(data)) else {
        return;
    };
    assert_eq!(InitialCluster::parse(&list).unwrap().to_string(), list);
    let reversed: Vec<&str> = list.rsplit(',').collect();
    let edited = format!("# Members\n {}", reversed.join(" # a, b\r\n "));
    assert_eq!(canonical_list(&edited), Some(list));
}

/// A peer's status report, which includes a `/members` response. An accepted report must survive a round trip.
pub fn peer_report(data: &[u8]) {
    if let Some(json) = canonical_report(data) {
        assert_eq!(canonical_report(&json).as_ref(), Some(&json));
    }
}

/// A `/metrics` response, as `doctor` and the console read it. The reading must be bounded and safe to print.
pub fn metrics(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let Some(reading) = Reading::from_metrics(&text, 0.0) else {
        return;
    };
    assert!(reading.links.len() <= MAX_ENTRIES && reading.alarms.len() <= MAX_ENTRIES);
    let labels = [&reading.id, &reading.version, &reading.fault];
    for label in labels.into_iter().flatten().chain(reading.links.keys()) {
        assert!(!label.contains(char::is_control), "{label:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::members as seeds, *};

    /// The seeds must parse, because the targets check nothing for an input that is rejected.
    #[test]
    fn the_seeds_are_accepted() {
        assert!(canonical_list(seeds::LIST).is_some());
        assert!(Reading::from_metrics(seeds::METRICS, 0.0).is_some());
        for (name, json) in seeds::reports() {
            assert!(canonical_report(&json).is_some(), "{name}");
        }
    }
}
