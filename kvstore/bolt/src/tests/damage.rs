//! Files with one damaged place are refused, unless the older meta can replace a torn one.

use super::*;

#[test]
fn the_older_meta_serves_when_the_newer_is_torn() {
    let file = open(GO_3_4).unwrap();
    let newer = (file.state().txid % 2) as usize;
    let mut torn = GO_3_4.to_vec();
    torn[newer * 4096 + 16 + 20] ^= 1;
    let older = open(&torn).unwrap();
    assert_eq!(older.state().txid + 1, file.state().txid);
    let mut both = torn;
    both[(1 - newer) * 4096 + 16 + 60] ^= 1;
    assert!(matches!(open(&both), Err(BoltError::NoMeta)));
}

#[test]
fn a_file_that_is_cut_short_is_refused() {
    for len in [0, 10, 80, 4096, 8192, GO_3_4.len() / 2] {
        assert!(read_all(&GO_3_4[..len]).is_err(), "{len}");
    }
    let mut grown = GO_3_4.to_vec();
    grown.extend([7; 100]);
    assert_eq!(read_all(&grown).unwrap(), read_all(GO_3_4).unwrap());
}

/// Pages that form cycles, are used twice or do not exist.
#[test]
fn bad_page_graphs_are_refused() {
    let buckets = vec![(b"key".to_vec(), many(2000, |_| 100))];
    let good = write_all(&buckets);
    let branch = good
        .chunks(4096)
        .position(|page| u16_at(page, 8) == Some(BRANCH))
        .unwrap();
    let child = branch * 4096 + PAGE_HEADER + 8;
    // The second child becomes the branch itself, a missing page, or a page of another child.
    for to in [branch as u64, 0, 1, 1 << 40, u64::MAX, 2, 5] {
        let mut bad = good.clone();
        bad[child + ELEMENT..][..8].copy_from_slice(&to.to_le_bytes());
        assert!(
            matches!(read_all(&bad), Err(BoltError::Damaged { .. })),
            "{to}"
        );
    }
    for (what, offset, bytes) in [
        ("no children", branch * 4096 + 10, &[0, 0][..]),
        ("too many children", branch * 4096 + 10, &[0xff, 0xff]),
        ("overflow", branch * 4096 + 12, &[0xff, 0xff, 0xff, 0xff]),
        ("another page", branch * 4096, &[9]),
        ("no page", branch * 4096 + 8, &[0x10]),
        ("too many rows", FIRST_PAGE * 4096 + 10, &[0xff, 0xff]),
        (
            "a bucket in a bucket",
            FIRST_PAGE * 4096 + PAGE_HEADER,
            &[1],
        ),
        (
            "a row far away",
            FIRST_PAGE * 4096 + PAGE_HEADER + 4,
            &[0xff, 0xff, 0xff, 0xff],
        ),
        (
            "a row on its element",
            FIRST_PAGE * 4096 + PAGE_HEADER + 4,
            &[0, 0, 0, 0],
        ),
        (
            "a long value",
            FIRST_PAGE * 4096 + PAGE_HEADER + 12,
            &[0xff, 0xff, 0xff, 0x7f],
        ),
    ] {
        let mut bad = good.clone();
        bad[offset..][..bytes.len()].copy_from_slice(bytes);
        assert!(
            matches!(read_all(&bad), Err(BoltError::Damaged { .. })),
            "{what}"
        );
    }
}

#[test]
fn rows_that_overlap_are_refused() {
    let good = write_all(&vec![(b"key".to_vec(), many(20, |_| 150))]);
    let element = |row: usize| FIRST_PAGE * 4096 + PAGE_HEADER + row * ELEMENT;
    // The first value overlaps with the second row, whose key is unchanged. Both rows would be readable.
    let mut bad = good.clone();
    bad[element(0) + 12..][..4].copy_from_slice(&151u32.to_le_bytes());
    assert!(matches!(
        read_all(&bad),
        Err(BoltError::Damaged { page: 3, .. })
    ));
}

#[test]
fn keys_that_do_not_fit_their_branch_are_refused() {
    let good = write_all(&vec![(b"key".to_vec(), many(200, |_| 150))]);
    let branch = good
        .chunks(4096)
        .skip(2)
        .position(|page| u16_at(page, 8) == Some(BRANCH))
        .unwrap()
        + 2;
    let pos = u32_at(&good, branch * 4096 + PAGE_HEADER + ELEMENT).unwrap() as usize;
    let key = branch * 4096 + PAGE_HEADER + ELEMENT + pos;
    let first = u64::from_be_bytes(bytes_at(&good, key).unwrap());
    // A lookup would search the wrong child.
    for wrong in [first - 1, first + 1] {
        let mut bad = good.clone();
        bad[key..key + 8].copy_from_slice(&wrong.to_be_bytes());
        assert!(
            matches!(read_all(&bad), Err(BoltError::Damaged { .. })),
            "{wrong}"
        );
    }
}
