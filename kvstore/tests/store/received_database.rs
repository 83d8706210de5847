//! Tests of the validation of a database that is received with a snapshot.

use std::{assert_matches, fs};

use bytes::Bytes;
use kvstore::{
    ReceivedError,
    backend::{Backend, Bucket, bolt::BoltBackend},
    bolt::{Change, Database, Edit, disk::MemoryDisk},
    membership::Membership,
    prepare_received, v2store,
};
use testkit::raftpb;
use transport_core::{MemberId, raftpb::Snapshot};

use crate::common::fixture;

type Row<'a> = (&'a [u8], &'a [u8]);
/// The expected error, and the buckets of the file.
type Case<'a> = (&'a str, Vec<(&'a str, Vec<Row<'a>>)>);

fn put<'a>((key, value): &Row<'a>) -> Change<'a> {
    Change {
        key,
        edit: Edit::Put(value),
    }
}

fn bolt_file(buckets: &[(&str, Vec<Row<'_>>)]) -> Vec<u8> {
    let changes: Vec<_> = buckets
        .iter()
        .map(|(name, rows)| (name.as_bytes(), rows.iter().map(put).collect()))
        .collect();
    let database = Database::with_disk(MemoryDisk::default(), 1 << 20).unwrap();
    database.commit(&changes).unwrap();
    let view = database.view();
    let mut file = vec![0; view.image_len() as usize];
    view.read_image(0, &mut file).unwrap();
    file
}

fn snapshot_at(index: u64) -> Snapshot {
    raftpb::snapshot(index, 0, None, "")
}

/// Everything that a store reads when it opens is validated before raft records the snapshot, because that cannot be
/// undone.
#[test]
fn a_received_database_that_cannot_be_opened_is_rejected() {
    let index: Row<'_> = (b"consistent_index", &7u64.to_be_bytes());
    let row_key = |main: u8| [&[0; 7][..], &[main, b'_'], &[0; 8]].concat();
    let key = row_key(2);
    let row: Row<'_> = (&key, b"\x0a\x01k\x2a\x01v");
    let cases: [Case<'_>; 7] = [
        (
            "key/[",
            vec![("key", vec![(b"short", row.1)]), ("meta", vec![index])],
        ),
        (
            "key/[",
            vec![("key", vec![(row.0, b"\x0a\x09k")]), ("meta", vec![index])],
        ),
        // The index could be restored from this row, but a range could not read it.
        (
            "key/[",
            vec![
                ("key", vec![(row.0, b"\x0a\x01k\x28\x01")]),
                ("meta", vec![index]),
            ],
        ),
        (
            "lease row",
            vec![
                ("key", vec![row]),
                ("lease", vec![(b"00000007", b"\x0a")]),
                ("meta", vec![index]),
            ],
        ),
        (
            "auth",
            vec![
                ("auth", vec![(b"authRevision", b"1")]),
                ("key", vec![row]),
                ("meta", vec![index]),
            ],
        ),
        (
            "confState",
            vec![
                ("key", vec![row]),
                ("meta", vec![(b"confState", b"["), index]),
            ],
        ),
        (
            "scheduledCompactRev",
            vec![
                ("key", vec![row]),
                ("meta", vec![index, (b"scheduledCompactRev", b"9")]),
            ],
        ),
    ];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("received");
    for (reason, buckets) in cases {
        fs::write(&path, bolt_file(&buckets)).unwrap();
        let error = prepare_received(&path, &snapshot_at(7)).unwrap_err();
        assert_matches!(&error, ReceivedError::Damaged(what) if what.contains(reason),
            "{error}"
        );
    }
    fs::write(
        &path,
        bolt_file(&[("key", vec![row]), ("meta", vec![index])]),
    )
    .unwrap();
    let error = prepare_received(&path, &snapshot_at(8)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the database is at index 7, but its Raft snapshot is at index 8"
    );
    prepare_received(&path, &snapshot_at(7)).unwrap();
}

#[test]
fn a_file_that_is_not_a_valid_database_is_rejected() {
    let etcd_database = fs::read(fixture("go34.db")).unwrap();
    let mut corrupt = etcd_database.clone();
    // Give a leaf page the ID of another page.
    let leaf = (2..)
        .find(|page| corrupt[page * 4096] == *page as u8 && corrupt[page * 4096 + 8] == 2)
        .unwrap();
    corrupt[leaf * 4096] ^= 0x40;
    let cases: [(&str, &[u8]); 5] = [
        ("both meta pages", &b"no database".repeat(10_000)),
        ("truncated", &etcd_database[..20_000]),
        ("damaged at page", &corrupt),
        (
            "consistent_index is [39]",
            &bolt_file(&[("key", vec![]), ("meta", vec![(b"consistent_index", b"9")])]),
        ),
        ("at index 0", &bolt_file(&[("key", vec![])])),
    ];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("received");
    prepare_received(&path, &snapshot_at(7)).unwrap_err();
    assert!(!path.exists(), "a missing file is not created");
    fs::write(&path, "").unwrap();
    prepare_received(&path, &snapshot_at(7)).unwrap_err();
    assert_eq!(
        fs::read(&path).unwrap(),
        b"",
        "an empty one is not formatted"
    );
    for (reason, bytes) in cases {
        fs::write(&path, bytes).unwrap();
        let error = prepare_received(&path, &snapshot_at(7)).unwrap_err();
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

/// etcd 3.5.4 does not advance its consistent index for entries without a write, until the next entry with a write.
#[test]
fn an_etcd_3_5_consistent_index_may_lag_behind_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("received");
    for (version, index, accepted) in [
        ("3.5.0", 7u64, true),
        ("3.6.0", 7, false),
        ("3.5.0", 10, false),
        ("3.5.0", 0, false),
    ] {
        let version: Row<'_> = (b"clusterVersion", version.as_bytes());
        let index: Row<'_> = (b"consistent_index", &index.to_be_bytes());
        fs::write(
            &path,
            bolt_file(&[("cluster", vec![version]), ("meta", vec![index])]),
        )
        .unwrap();
        let result = prepare_received(&path, &snapshot_at(9));
        assert_eq!(result.is_ok(), accepted, "{result:?}");
        if accepted {
            let view = BoltBackend::open(&path, 1 << 20).unwrap().view().unwrap();
            let index = view.get(Bucket::Meta, b"consistent_index").unwrap();
            assert_eq!(index.unwrap(), 9u64.to_be_bytes());
        }
    }
}

#[test]
fn before_3_5_the_membership_comes_from_the_v2store() {
    let document = fs::read(fixture("minimal-v2store.json")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("received");
    let load = |name: &str, document: &[u8]| {
        fs::copy(fixture(name), &path).unwrap();
        let index = if name == "go34.db" { 62 } else { 27 };
        let snapshot = Snapshot {
            data: Bytes::copy_from_slice(document),
            ..snapshot_at(index)
        };
        prepare_received(&path, &snapshot)?;
        let view = BoltBackend::open(&path, 1 << 20)?.view()?;
        Ok::<_, ReceivedError>(Membership::load(&*view)?)
    };
    // A document with only the members n0 and n2, and a different cluster version.
    let mut json: serde_json::Value = serde_json::from_slice(&document).unwrap();
    let tree = &mut json["Root"]["Children"]["0"]["Children"];
    let members = tree["members"]["Children"].as_object_mut().unwrap();
    members.remove("bab344ef759be6ee").unwrap();
    tree["version"]["Value"] = "3.3.0".into();
    let reduced_document = serde_json::to_vec(&json).unwrap();

    let all_members = load("go34.db", &document).unwrap();
    assert_eq!(all_members, v2store::parse(&document).unwrap());
    assert_eq!(all_members, load("go34.db", &[]).unwrap());
    let fewer_members = load("go34.db", &reduced_document).unwrap();
    assert_eq!(fewer_members, v2store::parse(&reduced_document).unwrap());
    assert_eq!(fewer_members.members().len(), 2);
    // From 3.5 on the database is authoritative.
    let membership_3_6 = load("go36-snapshot.db", &reduced_document).unwrap();
    assert!(
        membership_3_6
            .member(MemberId(0x0628_170c_800d_bcee))
            .is_some()
    );
    assert_eq!(membership_3_6, load("go36-snapshot.db", &[]).unwrap());
    assert_matches!(load("go34.db", b"{"), Err(ReceivedError::Document(_)));
}
