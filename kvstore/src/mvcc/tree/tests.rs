//! Compares the index with a list of all changes, from which every answer can be derived.

mod counts;
#[cfg(target_os = "linux")]
mod figures;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
};

use proptest::prelude::*;

use super::{SHELF_BLOCKS_MAX, Tree};
use crate::{
    lease::Leases,
    mvcc::{
        KeyInterval, Revision, RowKey,
        block::BLOCK_KEYS_MAX,
        history::{Generation, PutHead, RowShape, any_row},
        index::Index,
        restore::Run,
        row::RowHead,
    },
};

/// What a row says about its put; `None` for a tombstone.
type Put = Option<(Generation, bool)>;

/// The shape of a row. Its length differs from that of its neighbours in the history and in the block.
fn shape(at: Revision, generation: Generation, has_lease: bool) -> RowShape {
    let bytes = (at.main * 1000 + generation.version) as u32 + 7 * at.sub;
    RowShape { bytes, has_lease }
}

/// Every change ever made, by key and revision.
#[derive(Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, BTreeMap<Revision, Put>>,
    /// Rows that compactions have removed.
    dropped: BTreeSet<RowKey>,
    current: i64,
    floor: i64,
}

impl Model {
    fn alive(&self, key: &[u8], at: i64) -> Option<(Revision, Generation, bool)> {
        let end = Revision::new(at.saturating_add(1), 0);
        let (revision, put) = self.keys.get(key)?.range(..end).next_back()?;
        put.map(|(generation, has_lease)| (*revision, generation, has_lease))
    }

    fn put(&mut self, key: &[u8], at: Revision, has_lease: bool) -> (Generation, Option<Revision>) {
        let replaced = self.alive(key, i64::MAX - 1);
        let generation = match replaced {
            Some((_, old, _)) => Generation {
                create: old.create,
                version: old.version + 1,
            },
            None => Generation {
                create: at.main,
                version: 1,
            },
        };
        let rows = self.keys.entry(key.to_vec()).or_default();
        rows.insert(at, Some((generation, has_lease)));
        (generation, replaced.map(|(revision, ..)| revision))
    }

    /// Deletes the live keys of the interval. Returns them with the revisions of the deletion and of the last put.
    fn delete(
        &mut self,
        interval: KeyInterval<'_>,
        main: i64,
    ) -> Vec<(Vec<u8>, Revision, Revision)> {
        let keys = self.keys.keys().filter(|key| interval.contains(key));
        let keys = keys.filter_map(|key| Some((key, self.alive(key, i64::MAX - 1)?.0)));
        let deletion =
            |((key, put), sub): ((&Vec<u8>, _), _)| (key.clone(), Revision::new(main, sub), put);
        let keys: Vec<_> = keys.zip(0..).map(deletion).collect();
        for (key, at, _) in &keys {
            self.keys.entry(key.clone()).or_default().insert(*at, None);
        }
        keys
    }

    /// Marks the rows that a compaction at `at` removes and returns the new ones.
    fn compact(&mut self, at: i64) -> BTreeSet<RowKey> {
        let mut taken = BTreeSet::new();
        for rows in self.keys.values() {
            let old: Vec<_> = rows.iter().filter(|(row, _)| row.main <= at).collect();
            for (place, (revision, put)) in old.iter().enumerate() {
                let row = RowKey {
                    revision: **revision,
                    tombstone: put.is_none(),
                };
                let is_last = place + 1 == old.len();
                let stays = is_last && (put.is_some() || revision.main == at);
                if !stays && self.dropped.insert(row) {
                    taken.insert(row);
                }
            }
        }
        self.floor = self.floor.max(at);
        taken
    }

    /// The rows that a backend holds, ascending.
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
        rows.filter(|(row, _)| !self.dropped.contains(row))
            .collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, bool),
    /// A number of keys with one prefix, at a distance from each other.
    PutMany(Vec<u8>, u32, u32),
    Delete(Vec<u8>, Vec<u8>),
    /// Compact at this many revisions below the current one, removing at most so many rows per step.
    Compact(i64, usize),
    /// Rebuild the index from the rows, with so many rows per run.
    Restore(usize),
}

fn name(prefix: &[u8], number: u32) -> Vec<u8> {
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
        8 => (prefix(), 0u32..400).prop_map(|(prefix, number)| name(&prefix, number)),
        1 => prefix(),
    ]
}

fn end() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![2 => Just(vec![]), 1 => Just(vec![0]), 5 => key()]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (key(), any::<bool>()).prop_map(|(key, has_lease)| Step::Put(key, has_lease)),
        4 => (prefix(), 0u32..300, 1u32..4)
            .prop_map(|(prefix, count, apart)| Step::PutMany(prefix, count, apart)),
        2 => (key(), end()).prop_map(|(key, end)| Step::Delete(key, end)),
        1 => Just(Step::Delete(vec![], vec![0])),
        2 => (0i64..40, 1usize..300).prop_map(|(back, limit)| Step::Compact(back, limit)),
        1 => (1usize..500).prop_map(Step::Restore),
    ]
}

fn restored(model: &Model, rows_at_once: usize) -> Index {
    let mut tree = Tree::default();
    let rows: Vec<_> = model.rows().into_iter().collect();
    for rows in rows.chunks(rows_at_once) {
        let mut run = Run::default();
        for (at, (key, put)) in rows {
            let (generation, has_lease) = put.unwrap_or_default();
            let row = RowHead {
                key,
                create: generation.create,
                version: generation.version,
                lease: i64::from(has_lease),
                bytes: shape(at.revision, generation, has_lease).bytes,
            };
            run.push(*at, &row);
        }
        run.restore(&mut tree, &mut Leases::default());
    }
    let index = Index::new(tree);
    assert!(index.raise_floor(model.floor));
    index
}

fn run(index: &mut Index, model: &mut Model, step: &Step) {
    let main = model.current + 1;
    match step {
        Step::Put(key, has_lease) => {
            let at = Revision::new(main, 0);
            assert_eq!(
                index.put(key, at, |generation| shape(at, generation, *has_lease)),
                model.put(key, at, *has_lease)
            );
            model.current = main;
        }
        Step::PutMany(prefix, count, apart) => {
            for sub in 0..*count {
                let key = name(prefix, sub * apart);
                let at = Revision::new(main, sub);
                let put = index.put(&key, at, |generation| shape(at, generation, false));
                assert_eq!(put, model.put(&key, at, false));
            }
            model.current = main;
        }
        Step::Delete(key, end) => {
            let interval = KeyInterval::new(key, end);
            let mut seen = Vec::new();
            index.delete(interval, Revision::new(main, 0), |key, at, put| {
                seen.push((key.to_vec(), at, put))
            });
            assert_eq!(seen, model.delete(interval, main));
            model.current = main;
        }
        Step::Compact(back, limit) => {
            let at = model.current - back;
            if at <= model.floor {
                return;
            }
            assert!(index.raise_floor(at));
            let mut dropped = Vec::new();
            let mut resume = None;
            loop {
                let before = dropped.len();
                resume = index.compact(at, resume, *limit, &mut dropped);
                assert!(dropped.len() - before <= *limit);
                if resume.is_none() {
                    break;
                }
            }
            let taken = dropped.len();
            let dropped: BTreeSet<RowKey> = dropped.into_iter().collect();
            assert_eq!(dropped.len(), taken, "a row was taken twice");
            assert_eq!(dropped, model.compact(at));
        }
        Step::Restore(rows_at_once) => *index = restored(model, *rows_at_once),
    }
}

fn check(index: &Index, model: &Model, interval: KeyInterval<'_>, at: i64) {
    let keys = model.keys.keys().filter(|key| interval.contains(key));
    let expected: Vec<_> = keys
        .filter_map(|key| model.alive(key, at).map(|put| (key.clone(), put)))
        .collect();
    let mut seen = Vec::new();
    let scanned = index.scan(interval, at, |key, revision| {
        seen.push((key.to_vec(), revision));
        ControlFlow::Continue(())
    });
    assert_eq!(scanned, Ok(()));
    let revisions = expected.iter().map(|(key, put)| (key.clone(), put.0));
    assert_eq!(seen, revisions.collect::<Vec<_>>());
    let (counted, _) = counts::count(index, interval, Revision::after(at));
    assert_eq!(counted, expected.len());
    let mut place = 0;
    let scanned = index.scan_heads(interval, Revision::after(at), |key, head| {
        let (name, (revision, generation, has_lease)) = &expected[place];
        assert_eq!(key.to_vec(), *name);
        let expected = PutHead {
            revision: *revision,
            // The generation may be unknown. If it is known, it must be right.
            generation: head.generation.and(Some(*generation)),
            shape: shape(*revision, *generation, *has_lease),
        };
        assert_eq!(head, expected);
        // The current generation is always known.
        assert!(head.generation.is_some() || at < model.current);
        place += 1;
        ControlFlow::Continue(())
    });
    assert_eq!((scanned, place), (Ok(()), expected.len()));
    for (key, (revision, ..)) in expected.iter().step_by(37) {
        assert_eq!(index.lookup(key, at), Ok(Some(*revision)));
    }
}

#[test]
fn keys_that_are_gone_leave_nothing() {
    let count = (2 * SHELF_BLOCKS_MAX * BLOCK_KEYS_MAX) as u32;
    let mut tree = Tree::default();
    for key in 0..count {
        tree.put(&key.to_be_bytes(), Revision::new(2, key), any_row);
    }
    assert!(tree.shelves.len() > 1);
    let mut deleted = Vec::new();
    let mut resume = Some(Box::default());
    while let Some(key) = resume {
        let bounds = (Bound::Included(&*key), Bound::Unbounded);
        resume = tree.delete(bounds, Revision::new(3, 0), &mut deleted);
    }
    assert_eq!((deleted.len(), tree.alive()), (count as usize, 0));
    let mut dropped = Vec::new();
    let mut resume = Some(Box::default());
    while resume.is_some() {
        resume = tree.compact(4, resume, usize::MAX, &mut dropped);
    }
    assert_eq!(dropped.len(), 2 * count as usize);
    let blocks = tree
        .shelves
        .children()
        .iter()
        .map(|shelf| shelf.blocks.len());
    assert_eq!(blocks.collect::<Vec<_>>(), [1]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn the_index_answers_as_the_list_of_changes(
        steps in proptest::collection::vec((step(), key(), end(), 0i64..40), 1..60)
    ) {
        let mut index = Index::new(Tree::default());
        let mut model = Model { current: 1, ..Model::default() };
        for (step, key, end, back) in &steps {
            run(&mut index, &mut model, step);
            let at = (model.current - back).max(model.floor);
            check(&index, &model, KeyInterval::new(key, end), at);
        }
        let alive = model.keys.keys().filter(|key| model.alive(key, i64::MAX - 1).is_some());
        assert_eq!(index.alive(), alive.count());
        check(&index, &model, KeyInterval::From(b""), model.floor);
        check(&index, &model, KeyInterval::From(b""), model.current);
    }
}
