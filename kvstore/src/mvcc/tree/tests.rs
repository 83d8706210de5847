//! Compares the index with a model that lists all changes, from which every expected result can be derived.

#[cfg(target_os = "linux")]
mod benchmark;
mod counts;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
};

use proptest::prelude::*;

use super::{MAX_INNER_NODE_BLOCKS, Tree};
use crate::{
    lease::Leases,
    mvcc::{
        KeyInterval, Revision, RowKey,
        block::MAX_BLOCK_KEYS,
        history::{Generation, PutHead, RowShape, placeholder_shape},
        index::Index,
        restore::Run,
        row::RowHead,
    },
};

/// The metadata that a row records for its put, or `None` for a tombstone.
type Put = Option<(Generation, bool)>;

/// The shape of a row. Its length differs from that of its neighbours in the history and in the block.
fn shape(at_rev: Revision, generation: Generation, has_lease: bool) -> RowShape {
    let bytes = (at_rev.main * 1000 + generation.version) as u32 + 7 * at_rev.sub;
    RowShape { bytes, has_lease }
}

/// Every change ever made, by key and revision.
#[derive(Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, BTreeMap<Revision, Put>>,
    /// Rows that compactions have removed.
    dropped_rows: BTreeSet<RowKey>,
    current: i64,
    floor: i64,
}

impl Model {
    fn live_put(&self, key: &[u8], at_rev: i64) -> Option<(Revision, Generation, bool)> {
        let end = Revision::new(at_rev.saturating_add(1), 0);
        let (revision, put) = self.keys.get(key)?.range(..end).next_back()?;
        put.map(|(generation, has_lease)| (*revision, generation, has_lease))
    }

    fn put(
        &mut self,
        key: &[u8],
        at_rev: Revision,
        has_lease: bool,
    ) -> (Generation, Option<Revision>) {
        let replaced = self.live_put(key, i64::MAX - 1);
        let generation = match replaced {
            Some((_, old, _)) => Generation {
                create: old.create,
                version: old.version + 1,
            },
            None => Generation {
                create: at_rev.main,
                version: 1,
            },
        };
        let rows = self.keys.entry(key.to_vec()).or_default();
        rows.insert(at_rev, Some((generation, has_lease)));
        (generation, replaced.map(|(revision, ..)| revision))
    }

    /// Deletes the live keys of the interval. Returns them with the revisions of the deletion and of the last put.
    fn delete(
        &mut self,
        interval: KeyInterval<'_>,
        main: i64,
    ) -> Vec<(Vec<u8>, Revision, Revision)> {
        let keys = self.keys.keys().filter(|key| interval.contains(key));
        let keys = keys.filter_map(|key| Some((key, self.live_put(key, i64::MAX - 1)?.0)));
        let deletion =
            |((key, put), sub): ((&Vec<u8>, _), _)| (key.clone(), Revision::new(main, sub), put);
        let keys: Vec<_> = keys.zip(0..).map(deletion).collect();
        for (key, at_rev, _) in &keys {
            self.keys
                .entry(key.clone())
                .or_default()
                .insert(*at_rev, None);
        }
        keys
    }

    /// Marks the rows that a compaction at `at_rev` removes, and returns those that no earlier compaction had removed.
    fn compact(&mut self, at_rev: i64) -> BTreeSet<RowKey> {
        let mut removed = BTreeSet::new();
        for rows in self.keys.values() {
            let old: Vec<_> = rows.iter().filter(|(row, _)| row.main <= at_rev).collect();
            for (position, (revision, put)) in old.iter().enumerate() {
                let row = RowKey {
                    revision: **revision,
                    tombstone: put.is_none(),
                };
                let is_last = position + 1 == old.len();
                let is_retained = is_last && (put.is_some() || revision.main == at_rev);
                if !is_retained && self.dropped_rows.insert(row) {
                    removed.insert(row);
                }
            }
        }
        self.floor = self.floor.max(at_rev);
        removed
    }

    /// Returns the rows that a backend would contain, in ascending order.
    fn rows(&self) -> BTreeMap<RowKey, (&[u8], Put)> {
        let rows = self.keys.iter().flat_map(|(key, rows)| {
            rows.iter().map(move |(revision, put)| {
                let row = RowKey {
                    revision: *revision,
                    tombstone: put.is_none(),
                };
                (row, (&key[..], *put))
            })
        });
        rows.filter(|(row, _)| !self.dropped_rows.contains(row))
            .collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, bool),
    /// Puts a number of keys that share a prefix, with the given stride between them.
    PutMany(Vec<u8>, u32, u32),
    Delete(Vec<u8>, Vec<u8>),
    /// Compacts at this many revisions below the current one, removing at most the given number of rows per step.
    Compact(i64, usize),
    /// Rebuilds the index from the rows, with the given number of rows per run.
    Restore(usize),
}

fn numbered_key(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, format!("{number:03}").as_bytes()].concat()
}

fn prefix() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        6 => prop_oneof![Just("a/"), Just("a/b/"), Just("a/b/c"), Just("")].prop_map(Vec::from),
        // A few of these fill a block.
        1 => (1000usize..9000).prop_map(|len| vec![b'a'; len]),
    ]
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        8 => (prefix(), 0u32..400).prop_map(|(prefix, number)| numbered_key(&prefix, number)),
        1 => prefix(),
    ]
}

fn range_end() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![2 => Just(vec![]), 1 => Just(vec![0]), 5 => key()]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (key(), any::<bool>()).prop_map(|(key, has_lease)| Step::Put(key, has_lease)),
        4 => (prefix(), 0u32..300, 1u32..4)
            .prop_map(|(prefix, count, stride)| Step::PutMany(prefix, count, stride)),
        2 => (key(), range_end()).prop_map(|(key, end)| Step::Delete(key, end)),
        1 => Just(Step::Delete(vec![], vec![0])),
        2 => (0i64..40, 1usize..300).prop_map(|(revisions_back, limit)| Step::Compact(revisions_back, limit)),
        1 => (1usize..500).prop_map(Step::Restore),
    ]
}

fn restore_index(model: &Model, rows_per_run: usize) -> Index {
    let mut tree = Tree::default();
    let rows: Vec<_> = model.rows().into_iter().collect();
    for rows in rows.chunks(rows_per_run) {
        let mut run = Run::default();
        for (row_key, (key, put)) in rows {
            let (generation, has_lease) = put.unwrap_or_default();
            let row = RowHead {
                key,
                create: generation.create,
                version: generation.version,
                lease: i64::from(has_lease),
                bytes: shape(row_key.revision, generation, has_lease).bytes,
            };
            run.push(*row_key, &row);
        }
        run.restore(&mut tree, &mut Leases::default());
    }
    let index = Index::new(tree);
    assert!(index.raise_floor(model.floor));
    index
}

fn apply_step(index: &mut Index, model: &mut Model, step: &Step) {
    let main = model.current + 1;
    match step {
        Step::Put(key, has_lease) => {
            let at_rev = Revision::new(main, 0);
            assert_eq!(
                index.put(key, at_rev, |generation| shape(
                    at_rev, generation, *has_lease
                )),
                model.put(key, at_rev, *has_lease)
            );
            model.current = main;
        }
        Step::PutMany(prefix, count, stride) => {
            for sub in 0..*count {
                let key = numbered_key(prefix, sub * stride);
                let at_rev = Revision::new(main, sub);
                let put = index.put(&key, at_rev, |generation| shape(at_rev, generation, false));
                assert_eq!(put, model.put(&key, at_rev, false));
            }
            model.current = main;
        }
        Step::Delete(key, end) => {
            let interval = KeyInterval::new(key, end);
            let mut actual = Vec::new();
            index.delete(interval, Revision::new(main, 0), |key, at_rev, put| {
                actual.push((key.to_vec(), at_rev, put))
            });
            assert_eq!(actual, model.delete(interval, main));
            model.current = main;
        }
        Step::Compact(revisions_back, limit) => {
            let at_rev = model.current - revisions_back;
            if at_rev <= model.floor {
                return;
            }
            assert!(index.raise_floor(at_rev));
            let mut dropped_rows = Vec::new();
            let mut resume_key = None;
            loop {
                let before = dropped_rows.len();
                resume_key = index.compact(at_rev, resume_key, *limit, &mut dropped_rows);
                assert!(dropped_rows.len() - before <= *limit);
                if resume_key.is_none() {
                    break;
                }
            }
            let dropped_count = dropped_rows.len();
            let dropped_rows: BTreeSet<RowKey> = dropped_rows.into_iter().collect();
            assert_eq!(dropped_rows.len(), dropped_count, "a row was taken twice");
            assert_eq!(dropped_rows, model.compact(at_rev));
        }
        Step::Restore(rows_per_run) => *index = restore_index(model, *rows_per_run),
    }
}

fn assert_matches_model(index: &Index, model: &Model, interval: KeyInterval<'_>, at_rev: i64) {
    let keys = model.keys.keys().filter(|key| interval.contains(key));
    let expected: Vec<_> = keys
        .filter_map(|key| model.live_put(key, at_rev).map(|put| (key.clone(), put)))
        .collect();
    let mut actual = Vec::new();
    let scan_result = index.scan(interval, at_rev, |key, revision| {
        actual.push((key.to_vec(), revision));
        ControlFlow::Continue(())
    });
    assert_eq!(scan_result, Ok(()));
    let revisions = expected.iter().map(|(key, put)| (key.clone(), put.0));
    assert_eq!(actual, revisions.collect::<Vec<_>>());
    let (key_count, _) = counts::count(index, interval, Revision::after(at_rev));
    assert_eq!(key_count, expected.len());
    let mut position = 0;
    let scan_result = index.scan_heads(interval, Revision::after(at_rev), |key, head| {
        let (expected_key, (revision, generation, has_lease)) = &expected[position];
        assert_eq!(key.to_vec(), *expected_key);
        let expected = PutHead {
            revision: *revision,
            // The generation may be unknown. If it is known, it must be right.
            generation: head.generation.and(Some(*generation)),
            shape: shape(*revision, *generation, *has_lease),
        };
        assert_eq!(head, expected);
        // The current generation is always known.
        assert!(head.generation.is_some() || at_rev < model.current);
        position += 1;
        ControlFlow::Continue(())
    });
    assert_eq!((scan_result, position), (Ok(()), expected.len()));
    for (key, (revision, ..)) in expected.iter().step_by(37) {
        assert_eq!(index.lookup(key, at_rev), Ok(Some(*revision)));
    }
}

#[test]
fn an_index_that_lacks_a_row_reports_no_versions_and_repeats_none() {
    for (last_version, expected) in [(2, Some(2)), (3, None)] {
        let mut tree = Tree::default();
        let rows = [(2, 1), (4, last_version)].map(|(main, version)| {
            let row_key = RowKey {
                revision: Revision::new(main, 0),
                tombstone: false,
            };
            let row = RowHead {
                key: b"k",
                create: 2,
                version,
                lease: 0,
                bytes: 10,
            };
            (row_key, row)
        });
        tree.restore(rows.into_iter());
        let mut versions = Vec::new();
        let index = Index::new(tree);
        let scan = index.scan_heads(KeyInterval::One(b"k"), Revision::after(4), |_, head| {
            versions.push(head.generation.map(|generation| generation.version));
            ControlFlow::Continue(())
        });
        assert_eq!((scan, versions), (Ok(()), vec![expected]));
        let (next, _) = index.put(b"k", Revision::new(5, 0), placeholder_shape);
        assert_eq!(next.version, last_version + 1);
    }
}

#[test]
fn deleted_and_compacted_keys_leave_no_blocks_behind() {
    let count = (2 * MAX_INNER_NODE_BLOCKS * MAX_BLOCK_KEYS) as u32;
    let mut tree = Tree::default();
    for key in 0..count {
        tree.put(&key.to_be_bytes(), Revision::new(2, key), placeholder_shape);
    }
    assert!(tree.inner_nodes.len() > 1);
    let mut deleted = Vec::new();
    let mut resume_key = Some(Box::default());
    while let Some(key) = resume_key {
        let bounds = (Bound::Included(&*key), Bound::Unbounded);
        resume_key = tree.delete(bounds, Revision::new(3, 0), &mut deleted);
    }
    assert_eq!((deleted.len(), tree.live_keys()), (count as usize, 0));
    let mut dropped_rows = Vec::new();
    let mut resume_key = Some(Box::default());
    while resume_key.is_some() {
        resume_key = tree.compact(4, resume_key, usize::MAX, &mut dropped_rows);
    }
    assert_eq!(dropped_rows.len(), 2 * count as usize);
    let blocks = tree
        .inner_nodes
        .children()
        .iter()
        .map(|inner_node| inner_node.blocks.len());
    assert_eq!(blocks.collect::<Vec<_>>(), [1]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn the_index_matches_the_model(
        steps in proptest::collection::vec((step(), key(), range_end(), 0i64..40), 1..60)
    ) {
        let mut index = Index::new(Tree::default());
        let mut model = Model { current: 1, ..Model::default() };
        for (step, key, end, revisions_back) in &steps {
            apply_step(&mut index, &mut model, step);
            let at_rev = (model.current - revisions_back).max(model.floor);
            assert_matches_model(&index, &model, KeyInterval::new(key, end), at_rev);
        }
        let live_keys = model.keys.keys().filter(|key| model.live_put(key, i64::MAX - 1).is_some());
        assert_eq!(index.live_keys(), live_keys.count());
        assert_matches_model(&index, &model, KeyInterval::From(b""), model.floor);
        assert_matches_model(&index, &model, KeyInterval::From(b""), model.current);
    }
}
