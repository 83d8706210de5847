//! Summarizes the event history as a short list of deletions. This module performs no I/O and reads no clock.

use std::collections::{BTreeMap, HashMap};

use kvstore::pb::mvccpb::{Event, event::EventType};

use super::verdict::is_lock;

/// Limits for the list of deletions: the number of recent deletions, and the number of older deletions that are
/// included because they are larger.
const MAX_LISTED: usize = 10;
const MAX_LARGEST: usize = 3;
/// Maximum number of revisions with deletions to track. The oldest are dropped first.
const MAX_REVISIONS: usize = 1 << 20;
/// Maximum gap between two deletions in the same series, in revisions.
pub(super) const MAX_GAP: i64 = 100;
/// Maximum gaps between two steps of a burst, in revisions. The history has no timestamps, and the gaps that a script
/// leaves depend on how much other clients write, so bursts are detected at several scales.
const BURST_GAPS: [i64; 3] = [MAX_GAP, 1000, 10_000];
/// Minimum number of revisions in a burst.
const MIN_BURST_STEPS: usize = 3;

/// The keys deleted by one revision, or by several revisions that are close together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Deletion {
    pub first_revision: i64,
    pub last_revision: i64,
    pub keys: usize,
    /// One of the keys.
    pub example: Box<[u8]>,
    /// The revisions that created and last wrote `example`, or 0 if its last write predates the retained history.
    create_revision: i64,
    mod_revision: i64,
}

/// Collects the deletions in a history. The events for each key must be added in order.
#[derive(Default)]
pub(super) struct Deletions {
    by_revision: BTreeMap<i64, Deletion>,
    /// The revisions that created and last wrote each existing key, or `None` for a lock key.
    live_keys: HashMap<Box<[u8]>, Option<(i64, i64)>>,
}

impl Deletions {
    pub(super) fn add(&mut self, event: &Event) {
        let Some(record) = &event.kv else {
            return;
        };
        let key = &record.key[..];
        let revision = record.mod_revision;
        if event.r#type() == EventType::Put {
            let revisions = (!is_lock(record)).then_some((record.create_revision, revision));
            self.live_keys.insert(key.into(), revisions);
            return;
        }
        // Lock keys are never restored, and listing them would crowd out other deletions.
        let Some((create_revision, mod_revision)) =
            self.live_keys.remove(key).unwrap_or(Some((0, 0)))
        else {
            return;
        };
        let new_deletion = || Deletion {
            first_revision: revision,
            last_revision: revision,
            keys: 0,
            example: key.into(),
            create_revision,
            mod_revision,
        };
        self.by_revision
            .entry(revision)
            .or_insert_with(new_deletion)
            .keys += 1;
        if self.by_revision.len() > MAX_REVISIONS {
            self.by_revision.pop_first();
        }
    }

    /// Returns the most recent and the largest deletions and bursts since revision `after`, newest last. Also returns
    /// the number of deletions that were left out.
    pub(super) fn summarize(self, after: i64) -> (Vec<Deletion>, usize) {
        let deletions = self.by_revision.into_values();
        let mut deletions: Vec<_> = deletions
            .filter(|deletion| deletion.first_revision > after)
            .collect();
        let bursts = bursts(&deletions);
        if deletions.len() > MAX_LISTED {
            // List the latest deletion by itself even if it ends a series, because the user may want to undo only that.
            let newest = deletions.last().cloned();
            deletions = merge_into_series(deletions);
            if deletions.last() != newest.as_ref() {
                deletions.extend(newest);
            }
        }
        let recent = deletions.split_off(deletions.len().saturating_sub(MAX_LISTED));
        let is_larger = |older: &Deletion| recent.iter().all(|deletion| deletion.keys < older.keys);
        let older_count = deletions.len();
        deletions.retain(is_larger);
        deletions.sort_by_key(|deletion| deletion.keys);
        let mut listed = deletions.split_off(deletions.len().saturating_sub(MAX_LARGEST));
        let unlisted = older_count - listed.len();
        listed.extend(recent);
        for burst in bursts {
            // Entries that start at the same revision have the same command.
            let covers_burst = |deletion: &Deletion| {
                deletion.first_revision == burst.first_revision && deletion.keys * 2 > burst.keys
            };
            if !listed.iter().any(covers_burst) {
                listed.push(burst);
            }
        }
        listed.sort_by_key(|deletion| (deletion.last_revision, deletion.first_revision));
        // A user in a hurry copies the last command, so it must not undo only a small final step of a burst.
        let enclosing_burst = listed.last().and_then(|step| {
            let contains_step = |(_, deletion): &(usize, &Deletion)| {
                deletion.last_revision == step.last_revision && deletion.keys > step.keys * 2
            };
            let containing = listed.iter().enumerate().filter(contains_step);
            containing
                .max_by_key(|(_, deletion)| deletion.keys)
                .map(|(index, _)| index)
        });
        if let Some(index) = enclosing_burst {
            listed[index..].rotate_left(1);
        }
        (listed, unlisted)
    }
}

/// Returns the bursts of the largest and the most recent run of deletions at each scale. Unlike a series, a burst may
/// include steps that deleted several keys, or a key that was updated along the way.
///
/// A run may start with an unrelated deletion, whose revision lacks the later keys or has stale values for them. Each
/// run therefore yields up to two bursts: one from its first step, and one from its [`best_start`].
fn bursts(deletions: &[Deletion]) -> Vec<Deletion> {
    let mut candidates = Vec::new();
    for gap in BURST_GAPS {
        let mut largest = Vec::new();
        let mut latest = Vec::new();
        let size = |bursts: &[Deletion]| bursts.iter().map(|deletion| deletion.keys).max();
        for run in deletions.chunk_by(|a, b| b.first_revision - a.last_revision <= gap) {
            let starts = [0, best_start(run)].into_iter();
            let bursts: Vec<Deletion> = starts.filter_map(|index| burst(&run[index..])).collect();
            if size(&bursts) > size(&largest) {
                largest.clone_from(&bursts);
            }
            if !bursts.is_empty() {
                latest = bursts;
            }
        }
        candidates.extend(largest);
        candidates.extend(latest);
    }
    candidates
}

/// Summarizes the steps whose keys existed before the first step, if there are enough of them.
fn burst(steps: &[Deletion]) -> Option<Deletion> {
    let first = steps.first()?;
    let is_restored = |step: &&Deletion| step.create_revision < first.first_revision;
    let restored = || steps.iter().filter(is_restored);
    restored().nth(MIN_BURST_STEPS - 1)?;
    Some(Deletion {
        last_revision: restored().next_back()?.last_revision,
        keys: restored().map(|step| step.keys).sum(),
        ..first.clone()
    })
}

/// Returns the index of the earliest step before which the most keys of the run had their final values.
fn best_start(run: &[Deletion]) -> usize {
    // A key has its final value from the first step after its last write until its own step.
    let mut keys_gained = vec![0_usize; run.len()];
    for (index, step) in run.iter().enumerate() {
        let from =
            run[..index].partition_point(|deletion| deletion.first_revision <= step.mod_revision);
        keys_gained[from] += step.keys;
    }
    let mut keys = 0;
    let mut max_keys = 0;
    let mut best = 0;
    for (index, (step, keys_gained)) in run.iter().zip(keys_gained).enumerate() {
        keys += keys_gained;
        if keys > max_keys {
            max_keys = keys;
            best = index;
        }
        keys -= step.keys;
    }
    best
}

/// Merges single-key deletions that occur close together into a series. For example, Kubernetes deletes the objects of
/// a namespace one at a time.
fn merge_into_series(deletions: Vec<Deletion>) -> Vec<Deletion> {
    let mut merged = Vec::new();
    let mut open_series = None::<Deletion>;
    for next in deletions {
        let is_near =
            |series: &&mut Deletion| next.first_revision - series.last_revision <= MAX_GAP;
        match open_series.as_mut().filter(is_near) {
            _ if next.keys > 1 => merged.push(next),
            // This key was written after the series began. Restoring the revision before the series would not bring
            // back its last value, so list it separately.
            Some(series) if next.mod_revision >= series.first_revision => merged.push(next),
            Some(series) => {
                series.last_revision = next.last_revision;
                series.keys += 1;
            }
            None => merged.extend(open_series.replace(next)),
        }
    }
    merged.extend(open_series);
    merged.sort_by_key(|deletion| deletion.last_revision);
    merged
}

#[cfg(test)]
mod tests {
    use kvstore::pb::mvccpb::KeyValue;

    use super::*;

    impl Deletions {
        fn add_event(&mut self, kind: EventType, key: &str, revision: i64, lease: i64) {
            let record = KeyValue {
                key: key.to_owned().into(),
                mod_revision: revision,
                lease,
                ..KeyValue::default()
            };
            self.add(&Event {
                r#type: kind as i32,
                kv: Some(record),
                prev_kv: None,
            });
        }

        /// Deletes one old key at each of the revisions.
        fn delete_at(&mut self, revisions: impl IntoIterator<Item = i64>) {
            for revision in revisions {
                self.add_event(EventType::Delete, "old", revision, 0);
            }
        }

        fn spans(self, after: i64) -> Vec<(i64, i64, usize)> {
            let span = |deletion: Deletion| {
                (
                    deletion.first_revision,
                    deletion.last_revision,
                    deletion.keys,
                )
            };
            self.summarize(after).0.into_iter().map(span).collect()
        }
    }

    #[test]
    fn a_few_deletions_are_listed_individually_excluding_lock_keys() {
        let mut history = Deletions::default();
        history.delete_at([4, 5, 6, 6]);
        history.add_event(EventType::Put, "job/7", 7, 7);
        history.add_event(EventType::Delete, "job/7", 8, 0);
        assert_eq!(history.spans(4), [(5, 5, 1), (6, 6, 2)]);
    }

    #[test]
    fn only_single_key_deletions_of_preexisting_keys_are_grouped_into_a_series() {
        let mut history = Deletions::default();
        history.delete_at((10..500).step_by(10).chain([25, 25, 900, 901]));
        history.add_event(EventType::Put, "young", 3, 0);
        history.add_event(EventType::Put, "young", 31, 0);
        history.add_event(EventType::Delete, "young", 32, 0);
        let expected = [
            (25, 25, 2),
            (32, 32, 1),
            (10, 490, 49),
            (900, 901, 2),
            (901, 901, 1),
        ];
        assert_eq!(history.spans(0), expected);
    }

    #[test]
    fn range_deletes_followed_by_single_key_deletes_are_listed_last_as_one_burst() {
        for last in [46, 47] {
            let mut history = Deletions::default();
            history.delete_at((35..=44).flat_map(|revision| [revision; 3]));
            history.delete_at(45..=last);
            let spans = history.spans(0);
            assert_eq!(
                spans.last(),
                Some(&(35, last, last as usize - 14)),
                "{spans:?}"
            );
        }
    }

    #[test]
    fn consecutive_deletions_are_listed_as_one_burst_after_their_final_deletion() {
        for keys in [3_u8, 10, 11, 30] {
            let mut history = Deletions::default();
            let last = 12 + i64::from(keys);
            history.delete_at(13..=last);
            let spans = history.spans(0);
            let end = [(last, last, 1), (13, last, usize::from(keys))];
            assert!(spans.ends_with(&end), "{spans:?}");
        }
    }

    #[test]
    fn the_largest_deletions_are_listed_despite_many_later_small_ones() {
        let mut history = Deletions::default();
        history.delete_at(
            [5, 5, 5, 6, 6]
                .into_iter()
                .chain((1..50).map(|index| index * 1000)),
        );
        let spans = history.spans(0);
        assert_eq!(spans[..3], [(5, 5, 3), (6, 6, 2), (40_000, 40_000, 1)]);
    }

    #[test]
    fn a_script_that_deletes_several_keys_per_step_is_listed_as_one_burst() {
        for gap in [1, 300, 5000] {
            let mut history = Deletions::default();
            let steps = (0..50).map(|step| 100_000 + step * gap);
            history.delete_at([7]);
            history.delete_at(steps.flat_map(|revision| [revision; 3]));
            history.delete_at((1..20).map(|later| later * 1_000_000));
            let spans = history.spans(0);
            let burst = (100_000, 100_000 + 49 * gap, 150);
            let count = spans.iter().filter(|span| **span == burst).count();
            assert_eq!(count, 1, "{spans:?}");
            assert_eq!(spans.last(), Some(&(19_000_000, 19_000_000, 1)));
        }
    }

    #[test]
    fn a_burst_is_also_listed_without_a_deletion_that_precedes_its_keys_last_writes() {
        for is_new in [true, false] {
            let mut history = Deletions::default();
            history.delete_at([3]);
            for revision in 4..19_i64 {
                let key = format!("k{revision}");
                let create_revision = if is_new { revision } else { 2 };
                let revisions = Some((create_revision, revision));
                history.live_keys.insert(key.as_bytes().into(), revisions);
                history.add_event(EventType::Delete, &key, revision + 15, 0);
            }
            let spans = history.spans(0);
            assert!(spans.contains(&(19, 33, 15)), "{spans:?}");
            assert_eq!(spans.contains(&(3, 33, 16)), !is_new, "{spans:?}");
        }
    }

    #[test]
    fn a_script_that_updates_each_key_before_deleting_it_is_listed_as_one_burst() {
        let mut history = Deletions::default();
        history.delete_at([5; 100].into_iter().chain([6, 7]));
        for revision in (50_000..50_060).step_by(2) {
            history.add_event(EventType::Put, "marked", revision, 0);
            history.add_event(EventType::Delete, "marked", revision + 1, 0);
        }
        let spans = history.spans(0);
        let end = [(50_059, 50_059, 1), (50_001, 50_059, 30)];
        assert!(spans.ends_with(&end), "{spans:?}");
    }
}
