//! Files are read back as they were written, by this engine or by Go. Damaged files are refused.

mod crashes;
mod damage;
mod engine;
mod images;
mod mixes;
mod opening;
mod reads;
mod room;
mod simulated;
mod sizes;
mod views;

use std::ops::{Bound, ControlFlow};

use proptest::prelude::*;

use super::{disk::MemoryDisk, *};

const GO_3_4: &[u8] = include_bytes!("../tests/fixtures/go34.db");
const GO_3_6: &[u8] = include_bytes!("../tests/fixtures/go36-snapshot.db");
const BULK: &[u8] = include_bytes!("../tests/fixtures/bulk.db");

type Rows = Vec<(Vec<u8>, Vec<u8>)>;
type Buckets = Vec<(Vec<u8>, Rows)>;

/// Opening a file checks all of it.
fn open(content: &[u8]) -> Result<FileView, BoltError> {
    FileView::on(MemoryDisk::new(content.to_vec()), 1 << 20)
}

fn rows_of(view: &FileView, bucket: &[u8]) -> Rows {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    let everything = (Bound::Unbounded, Bound::Unbounded);
    view.scan(bucket, everything, &mut visit).unwrap();
    rows
}

fn read_all(content: &[u8]) -> Result<Buckets, BoltError> {
    let view = open(content)?;
    let names = view.buckets().map(<[u8]>::to_vec);
    let names: Vec<_> = names.collect();
    let rows = |name: Vec<u8>| (name.clone(), rows_of(&view, &name));
    Ok(names.into_iter().map(rows).collect())
}

fn put((key, value): &(Vec<u8>, Vec<u8>)) -> Change<'_> {
    Change {
        key,
        edit: Edit::Put(value),
    }
}

/// First page of the first tree in a file of [`write_all`].
const FIRST_PAGE: usize = 3;

/// A file with one committed state. Its pages have no checksums, so that tests can change them.
fn write_all(buckets: &Buckets) -> Vec<u8> {
    let database = Database::on(MemoryDisk::default(), 1 << 20).unwrap();
    let changes: Vec<_> = buckets
        .iter()
        .map(|(name, rows)| (&name[..], rows.iter().map(put).collect()))
        .collect();
    database.commit(&changes).unwrap();
    without_checksums(image_of(&database.view()))
}

/// Converts the pages of an image to the form that bbolt writes.
fn without_checksums(mut file: Vec<u8>) -> Vec<u8> {
    each_page(&mut file, |page| {
        close_gap(page);
        let trailer = page.len() - node::TRAILER;
        page[trailer..].fill(0);
    });
    file
}

fn image_of(view: &FileView) -> Vec<u8> {
    let mut file = vec![0; view.image_len() as usize];
    view.read_image(0, &mut file).unwrap();
    file
}

/// Visits the leaves and branches of an image, each with its overflow pages.
fn each_page(image: &mut [u8], mut visit: impl FnMut(&mut [u8])) {
    let mut rest = &mut image[2 * 4096..];
    while let Some(overflow) = u32_at(rest, 12) {
        let page;
        (page, rest) = rest.split_at_mut((1 + overflow as usize) * 4096);
        if u16_at(page, 8) != Some(0) {
            visit(page);
        }
    }
}

/// Moves the rows of one of our pages to where Go has them.
fn close_gap(page: &mut [u8]) {
    let rows = PAGE_HEADER + usize::from(u16_at(page, 10).unwrap()) * ELEMENT;
    let field = if u16_at(page, 8) == Some(LEAF) { 4 } else { 0 };
    for at in (PAGE_HEADER + field..rows).step_by(ELEMENT) {
        let distance = u32_at(page, at).unwrap() - node::GAP as u32;
        page[at..at + 4].copy_from_slice(&distance.to_le_bytes());
    }
    let trailer = page.len() - node::TRAILER;
    page[rows..trailer].rotate_left(node::GAP);
}

fn names(buckets: &Buckets) -> Vec<String> {
    buckets
        .iter()
        .map(|(name, _)| String::from_utf8_lossy(name).into_owned())
        .collect()
}

#[test]
fn a_file_of_go_is_read() {
    let buckets = read_all(GO_3_4).unwrap();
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
            .find(|(other, _)| other == name.as_bytes())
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
fn a_file_that_was_rewritten_in_bulk_holds_the_same_rows() {
    // The files are from two members of one cluster. Password salts differ, and 3.5 has more meta rows than 3.4.
    let own = ["authUsers", "meta"];
    let shared = |source: &[u8]| -> Buckets {
        let buckets = read_all(source).unwrap().into_iter();
        buckets
            .filter(|(name, _)| !own.iter().any(|own| own.as_bytes() == name))
            .collect()
    };
    assert_eq!(shared(BULK).len(), 8);
    assert_eq!(shared(BULK), shared(GO_3_4));
    assert_eq!(
        write_and_read(&read_all(BULK).unwrap()),
        read_all(BULK).unwrap()
    );
}

/// The checksum that `etcdutl snapshot status` prints. It covers all names, keys and values.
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
fn a_snapshot_that_etcdctl_saved_is_read() {
    // Saved from 3.6.16, with a checksum after the last page. etcdutl prints the hash 2181728193.
    assert_eq!(GO_3_6.len() % 512, 32);
    let buckets = read_all(GO_3_6).unwrap();
    assert_eq!(status_hash(&buckets), 2_181_728_193);
    assert_eq!(write_and_read(&buckets), buckets);
    assert_eq!(open(GO_3_6).unwrap().state().txid, 19);
    // A value of 9000 bytes lies on overflow pages.
    let (_, rows) = &buckets.iter().find(|(name, _)| name == b"key").unwrap();
    assert!(rows.iter().any(|(_, value)| value.len() > 9000));
}

fn many(rows: u64, value: impl Fn(u64) -> usize) -> Rows {
    (0..rows)
        .map(|row| (row.to_be_bytes().to_vec(), vec![row as u8; value(row)]))
        .collect()
}

#[test]
fn branches_and_overflow_pages() {
    let shapes: Vec<(&str, Rows)> = vec![
        (
            "a hundred thousand",
            many(100_000, |row| (row % 100) as usize),
        ),
        (
            "b long values",
            many(50, |row| if row % 7 == 0 { 100_000 } else { 10 }),
        ),
        (
            "c long keys",
            (0..200u8)
                .map(|row| (vec![row; 5000 + usize::from(row)], vec![row]))
                .collect(),
        ),
        ("d longest key", vec![(vec![1; KEY_BYTES_MAX], vec![2; 3])]),
        ("e empty", Vec::new()),
        ("f one", many(1, |_| 0)),
    ];
    let buckets: Buckets = shapes
        .into_iter()
        .map(|(name, rows)| (name.as_bytes().to_vec(), rows))
        .collect();
    assert!(write_and_read(&buckets) == buckets);
}

/// Tries numbers of leaves around those that fill a level of branches.
#[test]
fn every_branch_has_two_children() {
    // A branch of 4096 bytes holds 170 children with keys of 8 bytes.
    for leaves in [
        1, 2, 3, 168, 169, 170, 171, 172, 338, 339, 340, 341, 342, 343,
    ] {
        let buckets = vec![(b"key".to_vec(), many(leaves, |_| 3000))];
        let file = write_all(&buckets);
        assert!(read_all(&file).unwrap() == buckets, "{leaves}");
        for page in file.chunks(4096).skip(2) {
            let is_branch = u16_at(page, 8) == Some(BRANCH)
                && u64_at(page, 0).is_some_and(|id| id > 1 && id < 400);
            assert!(!is_branch || u16_at(page, 10) >= Some(2), "{leaves}");
        }
    }
}

#[test]
fn other_page_sizes_are_read() {
    // Our pages are a sixteenth of these. A file of 64 KiB pages is built around our bucket list.
    const BIG: usize = 65_536;
    let mut file = vec![0; 3 * BIG];
    let small = write_all(&vec![(b"b".to_vec(), many(3, |_| 5))]);
    file[2 * BIG..][..4096].copy_from_slice(&small[FIRST_PAGE * 4096..][..4096]);
    file[2 * BIG] = 2;
    for (place, txid) in [(0u64, 2u64), (1, 3)] {
        let mut meta = Vec::new();
        for half in [MAGIC, VERSION, BIG as u32, 0] {
            meta.extend(half.to_le_bytes());
        }
        for whole in [2, 0, NO_FREELIST, 3, txid] {
            meta.extend(whole.to_le_bytes());
        }
        meta.extend(fnv1a64(&meta).to_le_bytes());
        file[place as usize * BIG + PAGE_HEADER..][..META].copy_from_slice(&meta);
    }
    assert_eq!(open(&file).unwrap().state().txid, 3);
    // If the first meta is invalid, the page size must be found by trial.
    file[PAGE_HEADER] = 0;
    assert_eq!(open(&file).unwrap().state().txid, 3);
    assert_eq!(read_all(&file).unwrap(), read_all(&small).unwrap());
}

/// The file with both metas changed and their checksums corrected.
fn with_meta(file: &[u8], change: impl Fn(&mut [u8])) -> Vec<u8> {
    let mut file = file.to_vec();
    for at in [PAGE_HEADER, 4096 + PAGE_HEADER] {
        change(&mut file[at..at + META]);
    }
    correct_metas(&mut file);
    file
}

fn correct_metas(file: &mut [u8]) {
    for at in [PAGE_HEADER, 4096 + PAGE_HEADER] {
        let sum = fnv1a64(&file[at..at + META_CHECKED]);
        file[at + META_CHECKED..][..8].copy_from_slice(&sum.to_le_bytes());
    }
}

#[test]
fn a_leaf_of_many_pages_is_read() {
    // bbolt puts at least two rows into a leaf, however long they are. This leaf has three and 8 MiB.
    let rows: Rows = vec![
        (b"a".to_vec(), vec![1; 3 << 20]),
        (b"b".to_vec(), vec![2; 5 << 20]),
        (b"c".to_vec(), vec![3; 7]),
    ];
    let file = write_all(&vec![(b"key".to_vec(), rows.clone())]);
    let mut joined = file[..2 * 4096].to_vec();
    let len =
        PAGE_HEADER + 3 * ELEMENT + rows.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>();
    let pages = len.div_ceil(4096);
    joined.extend(2u64.to_le_bytes());
    joined.extend(LEAF.to_le_bytes());
    joined.extend(3u16.to_le_bytes());
    joined.extend((pages as u32 - 1).to_le_bytes());
    let mut pos = 3 * ELEMENT;
    for (key, value) in &rows {
        for field in [0, pos, key.len(), value.len()] {
            joined.extend((field as u32).to_le_bytes());
        }
        pos = pos + key.len() + value.len() - ELEMENT;
    }
    for (key, value) in &rows {
        joined.extend(key);
        joined.extend(value);
    }
    joined.resize((2 + pages) * 4096, 0);
    // The last page of the file is the bucket list. It gets a bucket with its tree at page 2.
    let root = 2 + pages as u64;
    let mut last = file[file.len() - 4096..].to_vec();
    last[..8].copy_from_slice(&root.to_le_bytes());
    let value = PAGE_HEADER + ELEMENT + 3;
    last[value..value + 8].copy_from_slice(&2u64.to_le_bytes());
    joined.extend(last);
    let joined = with_meta(&joined, |meta| {
        meta[16..24].copy_from_slice(&root.to_le_bytes());
        meta[40..48].copy_from_slice(&(root + 1).to_le_bytes());
    });
    assert!(read_all(&joined).unwrap() == vec![(b"key".to_vec(), rows)]);
}

fn rows() -> impl Strategy<Value = Rows> {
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
    fn what_is_written_is_read(
        buckets in proptest::collection::btree_map(proptest::collection::vec(any::<u8>(), 1..9), rows(), 0..6),
    ) {
        let buckets: Buckets = buckets.into_iter().collect();
        prop_assert_eq!(write_and_read(&buckets), buckets);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    /// Changes bytes of real files, half of them in page headers and elements. The checksum of the metas is corrected,
    /// so that the rest of the file is read at all.
    #[test]
    fn any_change_of_a_real_file_is_read_or_refused(
        which in 0usize..3,
        changes in proptest::collection::vec(
            (any::<prop::sample::Index>(), 0usize..96, any::<bool>(), prop_oneof![any::<u8>(), Just(0), Just(0xff)]),
            1..6,
        ),
    ) {
        let mut file = [BULK, GO_3_4, GO_3_6][which].to_vec();
        for (place, within, structure, byte) in changes {
            let place = if structure {
                place.index(file.len() / 4096) * 4096 + within
            } else {
                place.index(file.len())
            };
            file[place] = byte;
        }
        correct_metas(&mut file);
        if let Ok(buckets) = read_all(&file) {
            let bytes: usize = buckets.iter().flat_map(|(_, rows)| rows).map(|(k, v)| k.len() + v.len()).sum();
            // The rows of inline buckets count twice, because the bucket list contains them.
            prop_assert!(bytes <= 2 * file.len());
        }
    }

    #[test]
    fn any_bytes_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(read_all(&bytes).is_err());
    }
}
