//! Compares counts with a plain scan, in an index that has several inner nodes.

use std::ops::ControlFlow;

use proptest::{collection::vec, prelude::*};

use crate::mvcc::{
    KeyInterval, Revision,
    block::MAX_BLOCK_KEYS,
    history::placeholder_shape,
    index::{BelowFloor, Index},
    tree::{MAX_INNER_NODE_BLOCKS, Tree},
};

const KEYS: u32 = 1500;

/// Returns the number of keys, and the work that it took to count them.
pub(super) fn count(index: &Index, interval: KeyInterval<'_>, end: Revision) -> (usize, usize) {
    let mut total = 0;
    let keys = index.count(interval, end, |work| {
        total += work;
        Ok::<_, BelowFloor>(())
    });
    (keys.unwrap(), total)
}

/// Three of these keys fill a block, so that a few hundred fill an inner node.
fn long_key(number: u32) -> Vec<u8> {
    [&number.to_be_bytes()[..], &[0; 2500]].concat()
}

#[derive(Clone, Debug)]
enum Step {
    /// The first key, the number of keys, and the distance between them.
    Put(u32, u32, u32),
    /// The first key and the length of the range.
    Delete(u32, u32),
    /// Compact at this many revisions below the current one.
    Compact(i64),
}

fn step() -> impl Strategy<Value = Step> {
    let keys = || prop_oneof![1..4u32, 1..KEYS / 2];
    prop_oneof![
        (0..KEYS, keys(), 1..3u32).prop_map(|(first, keys, stride)| Step::Put(first, keys, stride)),
        (0..KEYS, keys()).prop_map(|(first, keys)| Step::Delete(first, keys)),
        (0..6i64).prop_map(Step::Compact),
    ]
}

fn apply_step(index: &Index, step: &Step, main: i64) {
    match *step {
        Step::Put(first, keys, stride) => {
            for sub in 0..keys {
                let key = long_key((first + sub * stride) % KEYS);
                index.put(&key, Revision::new(main, sub), placeholder_shape);
            }
        }
        Step::Delete(first, keys) => {
            let end = long_key(first + keys);
            let first = long_key(first);
            let interval = KeyInterval::Between(&first, &end);
            index.delete(interval, Revision::new(main, 0), |_, _, _| {});
        }
        Step::Compact(revisions_back) => {
            assert!(index.raise_floor(main - revisions_back));
            let mut resume_key = Some(Box::default());
            while resume_key.is_some() {
                resume_key = index.compact(main - revisions_back, resume_key, 100, &mut Vec::new());
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn a_count_equals_a_scan_at_any_revision(
        steps in vec((step(), vec((0..KEYS, 0..KEYS, 0..6i64, prop_oneof![Just(0), 0..KEYS / 2]), 3)), 1..25)
    ) {
        let index = Index::new(Tree::default());
        apply_step(&index, &Step::Put(0, KEYS * 2 / 3, 7), 2);
        prop_assert!(index.with_tree(2, |tree| tree.inner_nodes.len()).unwrap() > 2);
        for ((step, reads), main) in steps.iter().zip(3..) {
            apply_step(&index, step, main);
            for &(from, to, revisions_back, sub) in reads {
                // With a sub revision, the read is in the middle of a transaction.
                let end = Revision::new((main - revisions_back).max(index.floor()) + 1, sub);
                let from = long_key(from);
                let to = long_key(to);
                for interval in [KeyInterval::Between(&from, &to), KeyInterval::From(&from), KeyInterval::One(&to)] {
                    let mut scan_count = 0;
                    index.scan_heads(interval, end, |_, _| {
                        scan_count += 1;
                        ControlFlow::Continue(())
                    }).unwrap();
                    prop_assert_eq!(count(&index, interval, end).0, scan_count);
                }
            }
        }
    }
}

#[test]
fn a_count_visits_only_boundary_blocks_and_blocks_that_gained_or_lost_keys() {
    let keys = 4 * MAX_INNER_NODE_BLOCKS * MAX_BLOCK_KEYS;
    let index = Index::new(Tree::default());
    for (main, stride) in [(2, 1), (3, 100)] {
        for key in (0..keys as u32).step_by(stride) {
            index.put(
                &key.to_be_bytes(),
                Revision::new(main, key),
                placeholder_shape,
            );
        }
    }
    let rest = KeyInterval::From(&5u32.to_be_bytes());
    let one_descent = MAX_INNER_NODE_BLOCKS + MAX_BLOCK_KEYS;
    let (key_count, work) = count(&index, rest, Revision::after(2));
    assert_eq!(key_count, keys - 5);
    assert!(work <= one_descent, "{work}");

    let middle = KeyInterval::One(&(keys as u32 / 2).to_be_bytes());
    index.delete(middle, Revision::new(4, 0), |_, _, _| {});
    assert_eq!(count(&index, rest, Revision::after(4)), (keys - 6, work));
    let (key_count, work) = count(&index, rest, Revision::after(2));
    assert_eq!(key_count, keys - 5);
    assert!(work <= 2 * one_descent, "{work}");
}
