//! A file with one corrupted field is rejected, except that a torn meta page falls back to the older one.

use std::assert_matches;

use super::*;

#[test]
fn the_older_meta_page_is_used_when_the_newer_is_torn() {
    let file = open(ETCD_3_4_DB).unwrap();
    let newer_meta_page = (file.state().txid % 2) as usize;
    let mut torn = ETCD_3_4_DB.to_vec();
    torn[newer_meta_page * 4096 + 16 + 20] ^= 1;
    let older = open(&torn).unwrap();
    assert_eq!(older.state().txid + 1, file.state().txid);
    let mut both_torn = torn;
    both_torn[(1 - newer_meta_page) * 4096 + 16 + 60] ^= 1;
    assert!(matches!(open(&both_torn), Err(BoltError::NoMeta)));
}

#[test]
fn a_truncated_file_is_rejected() {
    for len in [0, 10, 80, 4096, 8192, ETCD_3_4_DB.len() / 2] {
        assert!(read_all(&ETCD_3_4_DB[..len]).is_err(), "{len}");
    }
    let mut grown = ETCD_3_4_DB.to_vec();
    grown.extend([7; 100]);
    assert_eq!(read_all(&grown).unwrap(), read_all(ETCD_3_4_DB).unwrap());
}

/// Pages that form cycles, are used twice or do not exist.
#[test]
fn invalid_child_pointers_and_page_headers_are_rejected() {
    let buckets = vec![(b"key".to_vec(), numbered_rows(2000, |_| 100))];
    let good = write_all(&buckets);
    let branch = good
        .chunks(4096)
        .position(|page| u16_at(page, 8) == Some(BRANCH_PAGE_FLAG))
        .unwrap();
    let child_offset = branch * 4096 + PAGE_HEADER_SIZE + 8;
    // The second child becomes the branch itself, a missing page, or a page of another child.
    for target_page in [branch as u64, 0, 1, 1 << 40, u64::MAX, 2, 5] {
        let mut bad = good.clone();
        bad[child_offset + ELEMENT_SIZE..][..8].copy_from_slice(&target_page.to_le_bytes());
        assert_matches!(
            read_all(&bad),
            Err(BoltError::Damaged { .. }),
            "{target_page}"
        );
    }
    for (case, offset, bytes) in [
        ("no children", branch * 4096 + 10, &[0, 0][..]),
        ("too many children", branch * 4096 + 10, &[0xff, 0xff]),
        ("overflow", branch * 4096 + 12, &[0xff, 0xff, 0xff, 0xff]),
        ("another page", branch * 4096, &[9]),
        ("no page", branch * 4096 + 8, &[0x10]),
        ("too many rows", FIRST_PAGE * 4096 + 10, &[0xff, 0xff]),
        (
            "a bucket in a bucket",
            FIRST_PAGE * 4096 + PAGE_HEADER_SIZE,
            &[1],
        ),
        (
            "a row far away",
            FIRST_PAGE * 4096 + PAGE_HEADER_SIZE + 4,
            &[0xff, 0xff, 0xff, 0xff],
        ),
        (
            "a row on its element",
            FIRST_PAGE * 4096 + PAGE_HEADER_SIZE + 4,
            &[0, 0, 0, 0],
        ),
        (
            "a long value",
            FIRST_PAGE * 4096 + PAGE_HEADER_SIZE + 12,
            &[0xff, 0xff, 0xff, 0x7f],
        ),
    ] {
        let mut bad = good.clone();
        bad[offset..][..bytes.len()].copy_from_slice(bytes);
        assert_matches!(read_all(&bad), Err(BoltError::Damaged { .. }), "{case}");
    }
}

#[test]
fn overlapping_rows_are_rejected() {
    let good = write_all(&vec![(b"key".to_vec(), numbered_rows(20, |_| 150))]);
    let element = |row: usize| FIRST_PAGE * 4096 + PAGE_HEADER_SIZE + row * ELEMENT_SIZE;
    // The first value overlaps with the second row, whose key is unchanged. Both rows would be readable.
    let mut bad = good.clone();
    bad[element(0) + 12..][..4].copy_from_slice(&151u32.to_le_bytes());
    assert_matches!(read_all(&bad), Err(BoltError::Damaged { page: 3, .. }));
}

#[test]
fn branch_keys_that_do_not_match_their_child_are_rejected() {
    let good = write_all(&vec![(b"key".to_vec(), numbered_rows(200, |_| 150))]);
    let branch = good
        .chunks(4096)
        .skip(2)
        .position(|page| u16_at(page, 8) == Some(BRANCH_PAGE_FLAG))
        .unwrap()
        + 2;
    let pos = u32_at(&good, branch * 4096 + PAGE_HEADER_SIZE + ELEMENT_SIZE).unwrap() as usize;
    let key_offset = branch * 4096 + PAGE_HEADER_SIZE + ELEMENT_SIZE + pos;
    let first_key = u64::from_be_bytes(bytes_at(&good, key_offset).unwrap());
    // With the wrong key in the branch, a lookup would search the wrong child.
    for wrong_key in [first_key - 1, first_key + 1] {
        let mut bad = good.clone();
        bad[key_offset..key_offset + 8].copy_from_slice(&wrong_key.to_be_bytes());
        assert_matches!(
            read_all(&bad),
            Err(BoltError::Damaged { .. }),
            "{wrong_key}"
        );
    }
}
