//! Files written by this engine or by etcd are read back unchanged. Corrupt files are rejected.

mod corruption;
mod crashes;
mod engine;
mod mixes;
mod opening;
mod reads;
mod simulated;
mod sizes;
mod snapshots;
mod space_limits;
mod views;

use std::ops::{Bound, ControlFlow};

use proptest::prelude::*;

use super::{disk::MemoryDisk, *};

const ETCD_3_4_DB: &[u8] = include_bytes!("../tests/fixtures/go34.db");
const ETCD_3_6_SNAPSHOT: &[u8] = include_bytes!("../tests/fixtures/go36-snapshot.db");
const BULK_REWRITTEN_DB: &[u8] = include_bytes!("../tests/fixtures/bulk.db");

type Rows = Vec<(Vec<u8>, Vec<u8>)>;
type Buckets = Vec<(Vec<u8>, Rows)>;

/// Opens a file, which validates all of it.
fn open(content: &[u8]) -> Result<FileView, BoltError> {
    FileView::with_disk(MemoryDisk::new(content.to_vec()), 1 << 20)
}

fn read_rows(view: &FileView, bucket: &[u8]) -> Rows {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    let full_range = (Bound::Unbounded, Bound::Unbounded);
    view.scan(bucket, full_range, &mut visit).unwrap();
    rows
}

fn read_all(content: &[u8]) -> Result<Buckets, BoltError> {
    let view = open(content)?;
    let names = view.buckets().map(<[u8]>::to_vec);
    let names: Vec<_> = names.collect();
    let rows = |name: Vec<u8>| (name.clone(), read_rows(&view, &name));
    Ok(names.into_iter().map(rows).collect())
}

fn put((key, value): &(Vec<u8>, Vec<u8>)) -> Change<'_> {
    Change {
        key,
        edit: Edit::Put(value),
    }
}

/// First page of the first tree in a file produced by [`write_all`].
const FIRST_PAGE: usize = 3;

/// Builds a file with one committed state. Its pages have no checksums, so that tests can modify them.
fn write_all(buckets: &Buckets) -> Vec<u8> {
    let database = Database::with_disk(MemoryDisk::default(), 1 << 20).unwrap();
    let changes: Vec<_> = buckets
        .iter()
        .map(|(name, rows)| (&name[..], rows.iter().map(put).collect()))
        .collect();
    database.commit(&changes).unwrap();
    without_checksums(read_snapshot(&database.view()))
}

/// Converts the pages of a snapshot to the form that bbolt writes.
fn without_checksums(mut file: Vec<u8>) -> Vec<u8> {
    for_each_page(&mut file, |page| {
        close_gap(page);
        let trailer_offset = page.len() - node::TRAILER_SIZE;
        page[trailer_offset..].fill(0);
    });
    file
}

fn read_snapshot(view: &FileView) -> Vec<u8> {
    let mut file = vec![0; view.image_len() as usize];
    view.read_image(0, &mut file).unwrap();
    file
}

/// Visits the leaves and branches of a snapshot, each with its overflow pages.
fn for_each_page(snapshot: &mut [u8], mut visit: impl FnMut(&mut [u8])) {
    let mut rest = &mut snapshot[2 * 4096..];
    while let Some(overflow) = u32_at(rest, 12) {
        let page;
        (page, rest) = rest.split_at_mut((1 + overflow as usize) * 4096);
        if u16_at(page, 8) != Some(0) {
            visit(page);
        }
    }
}

/// Removes the gap after the element headers, which moves the rows to where bbolt stores them.
fn close_gap(page: &mut [u8]) {
    let rows_offset = PAGE_HEADER_SIZE + usize::from(u16_at(page, 10).unwrap()) * ELEMENT_SIZE;
    let field_offset = if u16_at(page, 8) == Some(LEAF_PAGE_FLAG) {
        4
    } else {
        0
    };
    for offset in (PAGE_HEADER_SIZE + field_offset..rows_offset).step_by(ELEMENT_SIZE) {
        let distance = u32_at(page, offset).unwrap() - node::GAP_SIZE as u32;
        page[offset..offset + 4].copy_from_slice(&distance.to_le_bytes());
    }
    let trailer_offset = page.len() - node::TRAILER_SIZE;
    page[rows_offset..trailer_offset].rotate_left(node::GAP_SIZE);
}

fn names(buckets: &Buckets) -> Vec<String> {
    buckets
        .iter()
        .map(|(name, _)| String::from_utf8_lossy(name).into_owned())
        .collect()
}

#[test]
fn reads_a_file_written_by_etcd() {
    let buckets = read_all(ETCD_3_4_DB).unwrap();
    assert_eq!(
        names(&buckets),
        [
            "alarm",
            "auth",
            "authRoles",
            "authUsers",
            "cluster",
            "key",
            "lease",
            "members",
            "members_removed",
            "meta"
        ]
    );
    let rows = |name: &str| {
        &buckets
            .iter()
            .find(|(bucket_name, _)| bucket_name == name.as_bytes())
            .unwrap()
            .1
    };
    assert!(rows("alarm").is_empty());
    assert_eq!(
        rows("cluster"),
        &[(b"clusterVersion".to_vec(), b"3.4.0".to_vec())]
    );
    let users: Vec<_> = rows("authUsers")
        .iter()
        .map(|(name, _)| String::from_utf8_lossy(name))
        .collect();
    assert_eq!(users, ["root", "u1"]);
    assert!(
        rows("key")
            .iter()
            .all(|(key, _)| key.len() == 17 || key.len() == 18)
    );
    assert!(rows("key").len() > 20);
    assert_eq!(write_and_read(&buckets), buckets);
}

fn write_and_read(buckets: &Buckets) -> Buckets {
    read_all(&write_all(buckets)).unwrap()
}

#[test]
fn a_bulk_rewritten_file_has_the_same_rows_as_its_etcd_3_4_peer() {
    // The files are from two members of one cluster. Password salts differ, and 3.5 has more meta rows than 3.4.
    let member_specific = ["authUsers", "meta"];
    let shared_buckets = |source: &[u8]| -> Buckets {
        let buckets = read_all(source).unwrap().into_iter();
        buckets
            .filter(|(name, _)| {
                !member_specific
                    .iter()
                    .any(|excluded| excluded.as_bytes() == name)
            })
            .collect()
    };
    assert_eq!(shared_buckets(BULK_REWRITTEN_DB).len(), 8);
    assert_eq!(
        shared_buckets(BULK_REWRITTEN_DB),
        shared_buckets(ETCD_3_4_DB)
    );
    assert_eq!(
        write_and_read(&read_all(BULK_REWRITTEN_DB).unwrap()),
        read_all(BULK_REWRITTEN_DB).unwrap()
    );
}

/// Computes the checksum that `etcdutl snapshot status` prints. It covers all bucket names, keys and values.
fn status_hash(buckets: &Buckets) -> u32 {
    let mut hash = 0;
    for (name, rows) in buckets {
        hash = crc32c::crc32c_append(hash, name);
        for (key, value) in rows {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        }
    }
    hash
}

#[test]
fn reads_a_snapshot_saved_by_etcdctl() {
    // Saved from 3.6.16, with a checksum after the last page. etcdutl prints the hash 2181728193.
    assert_eq!(ETCD_3_6_SNAPSHOT.len() % 512, 32);
    let buckets = read_all(ETCD_3_6_SNAPSHOT).unwrap();
    assert_eq!(status_hash(&buckets), 2_181_728_193);
    assert_eq!(write_and_read(&buckets), buckets);
    assert_eq!(open(ETCD_3_6_SNAPSHOT).unwrap().state().txid, 19);
    // A value of 9000 bytes is stored on overflow pages.
    let (_, rows) = &buckets.iter().find(|(name, _)| name == b"key").unwrap();
    assert!(rows.iter().any(|(_, value)| value.len() > 9000));
}

fn numbered_rows(rows: u64, value_len: impl Fn(u64) -> usize) -> Rows {
    (0..rows)
        .map(|row| (row.to_be_bytes().to_vec(), vec![row as u8; value_len(row)]))
        .collect()
}

#[test]
fn branches_and_overflow_pages_round_trip() {
    let shapes: Vec<(&str, Rows)> = vec![
        (
            "a hundred thousand",
            numbered_rows(100_000, |row| (row % 100) as usize),
        ),
        (
            "b long values",
            numbered_rows(50, |row| if row % 7 == 0 { 100_000 } else { 10 }),
        ),
        (
            "c long keys",
            (0..200u8)
                .map(|row| (vec![row; 5000 + usize::from(row)], vec![row]))
                .collect(),
        ),
        ("d longest key", vec![(vec![1; KEY_BYTES_MAX], vec![2; 3])]),
        ("e empty", Vec::new()),
        ("f one", numbered_rows(1, |_| 0)),
    ];
    let buckets: Buckets = shapes
        .into_iter()
        .map(|(name, rows)| (name.as_bytes().to_vec(), rows))
        .collect();
    assert!(write_and_read(&buckets) == buckets);
}

/// Tries leaf counts close to those that exactly fill a level of branches.
#[test]
fn every_branch_has_at_least_two_children() {
    // A branch of 4096 bytes holds 170 children with keys of 8 bytes.
    for leaves in [
        1, 2, 3, 168, 169, 170, 171, 172, 338, 339, 340, 341, 342, 343,
    ] {
        let buckets = vec![(b"key".to_vec(), numbered_rows(leaves, |_| 3000))];
        let file = write_all(&buckets);
        assert!(read_all(&file).unwrap() == buckets, "{leaves}");
        for page in file.chunks(4096).skip(2) {
            let is_branch = u16_at(page, 8) == Some(BRANCH_PAGE_FLAG)
                && u64_at(page, 0).is_some_and(|id| id > 1 && id < 400);
            assert!(!is_branch || u16_at(page, 10) >= Some(2), "{leaves}");
        }
    }
}

#[test]
fn reads_files_with_a_non_default_page_size() {
    // This crate's pages are a sixteenth of this size. The test builds a file of 64 KiB pages around a bucket list that
    // this crate wrote.
    const LARGE_PAGE_SIZE: usize = 65_536;
    let mut file = vec![0; 3 * LARGE_PAGE_SIZE];
    let small = write_all(&vec![(b"b".to_vec(), numbered_rows(3, |_| 5))]);
    file[2 * LARGE_PAGE_SIZE..][..4096].copy_from_slice(&small[FIRST_PAGE * 4096..][..4096]);
    file[2 * LARGE_PAGE_SIZE] = 2;
    for (meta_page, txid) in [(0u64, 2u64), (1, 3)] {
        let mut meta = Vec::new();
        for field in [MAGIC, VERSION, LARGE_PAGE_SIZE as u32, 0] {
            meta.extend(field.to_le_bytes());
        }
        for field in [2, 0, NO_FREELIST, 3, txid] {
            meta.extend(field.to_le_bytes());
        }
        meta.extend(fnv1a64(&meta).to_le_bytes());
        file[meta_page as usize * LARGE_PAGE_SIZE + PAGE_HEADER_SIZE..][..META_SIZE]
            .copy_from_slice(&meta);
    }
    assert_eq!(open(&file).unwrap().state().txid, 3);
    // If the first meta page is invalid, the page size must be found by trying each one.
    file[PAGE_HEADER_SIZE] = 0;
    assert_eq!(open(&file).unwrap().state().txid, 3);
    assert_eq!(read_all(&file).unwrap(), read_all(&small).unwrap());
}

/// Returns a copy of the file with `change` applied to both meta pages and their checksums recomputed.
fn with_meta(file: &[u8], change: impl Fn(&mut [u8])) -> Vec<u8> {
    let mut file = file.to_vec();
    for offset in [PAGE_HEADER_SIZE, 4096 + PAGE_HEADER_SIZE] {
        change(&mut file[offset..offset + META_SIZE]);
    }
    fix_meta_checksums(&mut file);
    file
}

fn fix_meta_checksums(file: &mut [u8]) {
    for offset in [PAGE_HEADER_SIZE, 4096 + PAGE_HEADER_SIZE] {
        let checksum = fnv1a64(&file[offset..offset + META_CHECKSUM_OFFSET]);
        file[offset + META_CHECKSUM_OFFSET..][..8].copy_from_slice(&checksum.to_le_bytes());
    }
}

#[test]
fn reads_a_leaf_with_many_overflow_pages() {
    // bbolt puts at least two rows into a leaf, however long they are. This leaf has three rows, totalling 8 MiB.
    let rows: Rows = vec![
        (b"a".to_vec(), vec![1; 3 << 20]),
        (b"b".to_vec(), vec![2; 5 << 20]),
        (b"c".to_vec(), vec![3; 7]),
    ];
    let file = write_all(&vec![(b"key".to_vec(), rows.clone())]);
    let mut merged_file = file[..2 * 4096].to_vec();
    let len = PAGE_HEADER_SIZE
        + 3 * ELEMENT_SIZE
        + rows.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>();
    let pages = len.div_ceil(4096);
    merged_file.extend(2u64.to_le_bytes());
    merged_file.extend(LEAF_PAGE_FLAG.to_le_bytes());
    merged_file.extend(3u16.to_le_bytes());
    merged_file.extend((pages as u32 - 1).to_le_bytes());
    let mut pos = 3 * ELEMENT_SIZE;
    for (key, value) in &rows {
        for field in [0, pos, key.len(), value.len()] {
            merged_file.extend((field as u32).to_le_bytes());
        }
        pos = pos + key.len() + value.len() - ELEMENT_SIZE;
    }
    for (key, value) in &rows {
        merged_file.extend(key);
        merged_file.extend(value);
    }
    merged_file.resize((2 + pages) * 4096, 0);
    // The last page of the file is the bucket list. Point its bucket at the tree on page 2.
    let root = 2 + pages as u64;
    let mut bucket_list_page = file[file.len() - 4096..].to_vec();
    bucket_list_page[..8].copy_from_slice(&root.to_le_bytes());
    let value_offset = PAGE_HEADER_SIZE + ELEMENT_SIZE + 3;
    bucket_list_page[value_offset..value_offset + 8].copy_from_slice(&2u64.to_le_bytes());
    merged_file.extend(bucket_list_page);
    let merged_file = with_meta(&merged_file, |meta| {
        meta[16..24].copy_from_slice(&root.to_le_bytes());
        meta[40..48].copy_from_slice(&(root + 1).to_le_bytes());
    });
    assert!(read_all(&merged_file).unwrap() == vec![(b"key".to_vec(), rows)]);
}

fn arbitrary_rows() -> impl Strategy<Value = Rows> {
    let key = proptest::collection::vec(any::<u8>(), 1..40);
    let value = prop_oneof![
        8 => proptest::collection::vec(any::<u8>(), 0..200),
        1 => (0usize..20_000).prop_map(|len| vec![7; len]),
    ];
    proptest::collection::btree_map(key, value, 0..80).prop_map(|rows| rows.into_iter().collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_buckets_round_trip(
        buckets in proptest::collection::btree_map(proptest::collection::vec(any::<u8>(), 1..9), arbitrary_rows(), 0..6),
    ) {
        let buckets: Buckets = buckets.into_iter().collect();
        prop_assert_eq!(write_and_read(&buckets), buckets);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    /// Mutates bytes of real files, half of them in page headers and elements. The meta page checksums are recomputed,
    /// because otherwise the rest of the file would not be read.
    #[test]
    fn a_mutated_real_file_is_either_read_or_rejected(
        which in 0usize..3,
        changes in proptest::collection::vec(
            (any::<prop::sample::Index>(), 0usize..96, any::<bool>(), prop_oneof![any::<u8>(), Just(0), Just(0xff)]),
            1..6,
        ),
    ) {
        let mut file = [BULK_REWRITTEN_DB, ETCD_3_4_DB, ETCD_3_6_SNAPSHOT][which].to_vec();
        for (position, page_offset, targets_header, byte) in changes {
            let position = if targets_header {
                position.index(file.len() / 4096) * 4096 + page_offset
            } else {
                position.index(file.len())
            };
            file[position] = byte;
        }
        fix_meta_checksums(&mut file);
        if let Ok(buckets) = read_all(&file) {
            let bytes: usize = buckets.iter().flat_map(|(_, rows)| rows).map(|(k, v)| k.len() + v.len()).sum();
            // The rows of inline buckets count twice, because the bucket list contains them.
            prop_assert!(bytes <= 2 * file.len());
        }
    }

    #[test]
    fn random_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(read_all(&bytes).is_err());
    }
}
