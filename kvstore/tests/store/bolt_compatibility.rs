//! Checks that databases written by etcd are served correctly and written back unchanged.
//!
//! `go34.db` and `bulk.db` come from an etcd 3.4.23 and an etcd 3.5.30 member of the same cluster. `go36-snapshot.db`
//! was saved from etcd 3.6.16 with `etcdctl snapshot save`; its cluster had a learner, a lease, a role, users and a
//! compaction.

use std::{
    fs::{self, File},
    ops::ControlFlow,
    path::Path,
    sync::Arc,
};

use kvstore::{
    Store, StoreConfig,
    backend::{ALL_ROWS, Backend, Batch, Bucket, memory::MemoryBackend},
    bolt::FileView,
    prepare_received, v2store,
    version::Version,
};
use testkit::raftpb;

use crate::common::fixture;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn read_all_rows(path: &Path) -> Vec<(String, Rows)> {
    let file = FileView::open(path, 1 << 20).unwrap();
    let names = file.buckets().map(|name| name.to_vec());
    let names: Vec<_> = names.collect();
    let rows = |name: Vec<u8>| {
        let mut rows = Rows::new();
        file.scan(&name, ALL_ROWS, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        (String::from_utf8(name).unwrap(), rows)
    };
    names.into_iter().map(rows).collect()
}

/// Opens a store on a copy of a fixture.
fn open_fixture(name: &str) -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    fs::copy(fixture(name), &path).unwrap();
    let store = Store::open(StoreConfig::new(path)).unwrap();
    (dir, store)
}

#[test]
fn hash_kv_of_etcd_databases_matches_etcd() {
    // The output of `etcdctl endpoint hashkv` for each database, at the current revision.
    for (name, index, term, hash, compacted, revision) in [
        ("go34.db", 62, 0, 3_468_069_608, 28, 35),
        ("bulk.db", 62, 2, 3_468_069_608, 28, 35),
        ("go36-snapshot.db", 27, 2, 937_567_514, 6, 13),
    ] {
        let (_dir, store) = open_fixture(name);
        assert_eq!(store.applied(), (index, term), "{name}");
        let (response, current) = store.reader().hash_kv(0).unwrap();
        assert_eq!(
            (response.hash, response.compact_revision, current),
            (hash, compacted, revision),
            "{name}"
        );
    }
}

#[test]
fn etcd_databases_are_written_back_unchanged() {
    for name in ["bulk.db", "go36-snapshot.db"] {
        let (dir, store) = open_fixture(name);
        let image = store.image().unwrap();
        let copy_path = dir.path().join("back");
        let len = image
            .write_to(&mut File::create(&copy_path).unwrap())
            .unwrap();
        assert_eq!((len % 4096, len), (0, image.bytes()));
        assert_eq!(
            read_all_rows(&copy_path),
            read_all_rows(&fixture(name)),
            "{name}"
        );
        assert_eq!(image.index(), store.applied().0);
    }
}

#[test]
fn membership_and_conf_state_are_loaded_from_the_database() {
    let (_dir, store) = open_fixture("go36-snapshot.db");
    let reader = store.reader();
    let members: Vec<_> = reader.members().into_iter().collect();
    let names: Vec<_> = members
        .iter()
        .map(|member| (&member.name[..], member.is_learner))
        .collect();
    assert_eq!(names, [("n0", false), ("", true)]);
    assert_eq!(reader.cluster_version(), Some(Version::new(3, 6, 0)));
    let conf_state = reader.conf_state();
    assert_eq!(conf_state.voters, [443_629_905_751_424_238]);
    assert_eq!(conf_state.learners, [14_962_494_521_102_678_662]);
    // etcd 3.5 and 3.6 members read the same membership.
    let document = &store.image().unwrap().snapshot().data.clone();
    assert_eq!(&v2store::parse(document).unwrap(), &*reader.membership());
}

#[test]
fn a_received_database_is_installed_unchanged() {
    let (dir, store) = open_fixture("go36-snapshot.db");
    let image = store.image().unwrap();
    let received_path = dir.path().join("received");
    image
        .write_to(&mut File::create(&received_path).unwrap())
        .unwrap();
    prepare_received(&received_path, image.snapshot()).unwrap();
    let mut other = Store::open(StoreConfig::new(dir.path().join("other"))).unwrap();
    let metadata = raftpb::metadata(27, 2, store.reader().conf_state().as_ref().clone());
    other.install(&received_path, &metadata).unwrap();
    let installed = other.reader();
    let original = store.reader();
    assert_eq!(installed.hash_kv(0).unwrap(), original.hash_kv(0).unwrap());
    assert_eq!(installed.hash().unwrap(), original.hash().unwrap());
}

#[test]
fn the_storage_version_is_recorded_only_since_cluster_version_3_6() {
    let downgrade = r#"{"target-version":"3.5.0","enabled":true}"#;
    for (cluster, downgrade, stored, expected) in [
        (None, None, None, None),
        (None, None, Some("3.6.0"), None),
        (Some("3.5.0"), None, None, None),
        (Some("3.5.0"), None, Some("3.6.0"), None),
        (Some("3.6.0"), None, None, Some("3.6.0")),
        (Some("3.6.0"), None, Some("3.6.0"), Some("3.6.0")),
        (Some("3.7.0"), None, Some("3.6.0"), Some("3.7.0")),
        // An etcd member stopped before it had lowered the storage version.
        (Some("3.5.0"), Some(downgrade), Some("3.6.0"), None),
    ] {
        let backend = Arc::new(MemoryBackend::default());
        let mut batch = Batch::default();
        if let Some(stored) = stored {
            batch.put(Bucket::Meta, "storageVersion", stored);
        }
        if let Some(cluster) = cluster {
            batch.put(Bucket::Cluster, "clusterVersion", cluster);
        }
        if let Some(downgrade) = downgrade {
            batch.put(Bucket::Cluster, "downgrade", downgrade);
        }
        backend.commit(&batch).unwrap();
        let mut store = Store::open_on(StoreConfig::new("unused"), backend.clone()).unwrap();
        store.flush().unwrap();
        let row = backend.view().unwrap().get(Bucket::Meta, b"storageVersion");
        let row = row
            .unwrap()
            .map(|text| String::from_utf8(text.to_vec()).unwrap());
        assert_eq!(row.as_deref(), expected, "{cluster:?} {stored:?}");
    }
}
