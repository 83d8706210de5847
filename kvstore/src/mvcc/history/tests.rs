//! Reads and compactions of a single key's history.

use super::*;

fn rev(main: i64) -> Revision {
    Revision::new(main, 0)
}

/// put 2, put 4, delete 6, put 8, delete 10.
fn sample() -> History {
    let mut history = History::created(rev(2), RowShape::default());
    history.put(rev(4), any_row);
    history.delete(rev(6));
    history.put(rev(8), any_row);
    history.delete(rev(10));
    history
}

#[test]
fn small() {
    assert!(size_of::<History>() <= 32);
}

#[test]
fn generations_count_versions_from_one() {
    let mut history = History::created(rev(2), RowShape::default());
    assert_eq!(
        history.put(rev(3), any_row),
        Generation {
            create: 2,
            version: 2
        }
    );
    assert!(history.delete(rev(4)));
    assert!(!history.delete(rev(5)));
    assert!(!history.is_alive());
    assert_eq!(
        history.put(rev(7), any_row),
        Generation {
            create: 7,
            version: 1
        }
    );
    assert_eq!(
        history.put(rev(8), any_row),
        Generation {
            create: 7,
            version: 2
        }
    );
}

#[test]
fn at_each_revision() {
    let expect = [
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
    for (at, main) in expect {
        assert_eq!(sample().at(at), main.map(rev), "at {at}");
    }
}

#[test]
fn compaction_keeps_what_is_readable_and_a_tombstone_at_its_own_revision() {
    // (compacted at, dropped, gone)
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
    for (at, dropped, gone) in cases {
        let mut history = sample();
        let mut seen = Vec::new();
        assert_eq!(
            history.compact(*at, usize::MAX, |revision, _| seen.push(revision.main)),
            *gone
        );
        assert_eq!(&seen, dropped, "at {at}");
        if !gone {
            for read in *at..12 {
                assert_eq!(history.at(read), sample().at(read), "{at} {read}");
            }
            assert!(!history.is_compactable(*at));
        }
    }
}

#[test]
fn compaction_in_steps_ends_where_one_step_ends() {
    let mut history = sample();
    let mut steps = 0;
    while history.is_compactable(9) {
        assert!(!history.compact(9, 1, |_, _| steps += 1));
        assert_eq!(history.at(9), Some(rev(8)));
    }
    assert_eq!(steps, 3);
}

#[test]
fn several_changes_of_one_transaction() {
    let mut history = History::created(Revision::new(5, 0), RowShape::default());
    history.delete(Revision::new(7, 0));
    history.put(Revision::new(7, 1), any_row);
    assert_eq!(history.at(7), Some(Revision::new(7, 1)));
    assert_eq!(history.at(6), Some(Revision::new(5, 0)));
    let exists = [0, 1, 2].map(|sub| history.exists_before(Revision::new(7, sub)));
    assert_eq!(exists, [true, false, true]);
}

#[test]
fn a_final_tombstone_needs_no_list_and_reads_like_any_other() {
    for sub in [0, 1, MAX_SUB] {
        let at = Revision::new(7, sub);
        let mut inline = History::created(rev(2), RowShape::default());
        inline.delete(at);
        assert!(matches!(inline.marks, Marks::One(_)));
        let mut listed = inline.clone();
        listed.list_final_tombstone();
        for history in [inline, listed] {
            assert!(!history.is_alive() && history.as_created().is_none());
            assert!(history.exists_before(at) && history.ends_at(7));
            assert_eq!(history.head_before(at).unwrap().generation, None);
            let rows: Vec<_> = history.row_lengths(rev(0), 9).collect();
            assert_eq!(rows, [(rev(2), Some(0)), (at, None)]);
        }
    }
}
