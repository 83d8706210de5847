//! Reads and compactions of a single key's history.

use std::assert_matches;

use super::*;

fn rev(main: i64) -> Revision {
    Revision::new(main, 0)
}

/// put 2, put 4, delete 6, put 8, delete 10.
fn sample() -> History {
    let mut history = History::created(rev(2), RowShape::default());
    history.put(rev(4), placeholder_shape);
    history.delete(rev(6));
    history.put(rev(8), placeholder_shape);
    history.delete(rev(10));
    history
}

#[test]
fn history_fits_in_32_bytes() {
    assert!(size_of::<History>() <= 32);
}

#[test]
fn generations_count_versions_from_one() {
    let mut history = History::created(rev(2), RowShape::default());
    assert_eq!(
        history.put(rev(3), placeholder_shape),
        Generation {
            create: 2,
            version: 2
        }
    );
    assert!(history.delete(rev(4)));
    assert!(!history.delete(rev(5)));
    assert!(!history.is_alive());
    assert_eq!(
        history.put(rev(7), placeholder_shape),
        Generation {
            create: 7,
            version: 1
        }
    );
    assert_eq!(
        history.put(rev(8), placeholder_shape),
        Generation {
            create: 7,
            version: 2
        }
    );
}

#[test]
fn lookup_finds_the_current_put_at_each_revision() {
    let expected = [
        (1, None),
        (2, Some(2)),
        (3, Some(2)),
        (4, Some(4)),
        (5, Some(4)),
        (6, None),
        (7, None),
        (8, Some(8)),
        (9, Some(8)),
        (10, None),
        (99, None),
    ];
    for (revision, main) in expected {
        assert_eq!(sample().at_rev(revision), main.map(rev), "at {revision}");
    }
}

#[test]
fn compaction_keeps_what_is_readable_and_a_tombstone_at_its_own_revision() {
    // (compaction revision, dropped revisions, whether the history ends up empty)
    let cases: &[(i64, &[i64], bool)] = &[
        (1, &[], false),
        (2, &[], false),
        (4, &[2], false),
        (5, &[2], false),
        (6, &[2, 4], false),
        (7, &[2, 4, 6], false),
        (9, &[2, 4, 6], false),
        (10, &[2, 4, 6, 8], false),
        (11, &[2, 4, 6, 8, 10], true),
    ];
    for (compact_revision, dropped, is_emptied) in cases {
        let mut history = sample();
        let mut removed_revisions = Vec::new();
        assert_eq!(
            history.compact(*compact_revision, usize::MAX, |revision, _| {
                removed_revisions.push(revision.main)
            }),
            *is_emptied
        );
        assert_eq!(&removed_revisions, dropped, "at {compact_revision}");
        if !is_emptied {
            for read_revision in *compact_revision..12 {
                assert_eq!(
                    history.at_rev(read_revision),
                    sample().at_rev(read_revision),
                    "{compact_revision} {read_revision}"
                );
            }
            assert!(!history.is_compactable(*compact_revision));
        }
    }
}

#[test]
fn incremental_compaction_matches_a_single_pass() {
    let mut history = sample();
    let mut steps = 0;
    while history.is_compactable(9) {
        assert!(!history.compact(9, 1, |_, _| steps += 1));
        assert_eq!(history.at_rev(9), Some(rev(8)));
    }
    assert_eq!(steps, 3);
}

#[test]
fn changes_in_one_transaction_are_ordered_by_sub_revision() {
    let mut history = History::created(Revision::new(5, 0), RowShape::default());
    history.delete(Revision::new(7, 0));
    history.put(Revision::new(7, 1), placeholder_shape);
    assert_eq!(history.at_rev(7), Some(Revision::new(7, 1)));
    assert_eq!(history.at_rev(6), Some(Revision::new(5, 0)));
    let exists = [0, 1, 2].map(|sub| history.exists_before(Revision::new(7, sub)));
    assert_eq!(exists, [true, false, true]);
}

#[test]
fn a_final_tombstone_is_stored_inline_and_reads_like_any_other() {
    for sub in [0, 1, MAX_SUB] {
        let deleted_at = Revision::new(7, sub);
        let mut inline = History::created(rev(2), RowShape::default());
        inline.delete(deleted_at);
        assert_matches!(inline.marks, Marks::One(_));
        let mut materialized = inline.clone();
        materialized.materialize_final_tombstone();
        for history in [inline, materialized] {
            assert!(!history.is_alive() && history.as_created().is_none());
            assert!(history.exists_before(deleted_at) && history.is_deleted_at(7));
            assert_eq!(history.head_before(deleted_at).unwrap().generation, None);
            let rows: Vec<_> = history.row_lengths(rev(0), 9).collect();
            assert_eq!(rows, [(rev(2), Some(0)), (deleted_at, None)]);
        }
    }
}
