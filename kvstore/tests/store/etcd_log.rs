//! Applies the log of a real cluster of etcd 3.4.23 and 3.5.30. The result must equal the databases of its members.
//!
//! The log has puts, deletes, a transaction, a lease, a compaction, users and roles, enabling and disabling auth, a
//! learner that joins and is removed, and requests of the v2 API.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use kvstore::{
    Response, Store, StoreConfig,
    auth::AuthStore,
    backend::{ALL_ROWS, Backend, Batch, Bucket, memory::MemoryBackend},
    bolt::FileView,
    lease::Leases,
    membership::{Membership, MembershipEvent, json},
    pb::{
        authpb::{Role, User},
        leasepb::Lease,
    },
    version::Version,
};
use prost::Message;
use testkit::wait::eventually;
use transport_core::{
    MemberId,
    raftpb::{self, ConfState},
};

use crate::common::fixture;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Reads the fixture's entries as (kind, term, index, data).
fn entries() -> Vec<(u32, u64, u64, Bytes)> {
    let text = std::fs::read_to_string(fixture("entries.txt")).unwrap();
    let number = |field: &str| field.parse::<u64>().unwrap();
    let bytes = |hex: &str| -> Vec<u8> {
        (0..hex.len() / 2)
            .map(|i| u8::from_str_radix(&hex[2 * i..][..2], 16).unwrap())
            .collect()
    };
    let entry = |line: &str| {
        let fields: Vec<_> = line.split(' ').collect();
        (
            number(fields[2]) as u32,
            number(fields[4]),
            number(fields[6]),
            bytes(fields[8]).into(),
        )
    };
    text.lines()
        .filter(|line| line.starts_with("ENTRY"))
        .map(entry)
        .collect()
}

fn apply_log() -> (Store, Arc<MemoryBackend>) {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(StoreConfig::new("unused"), backend.clone()).unwrap();
    let mut conf_state = ConfState::default();
    for (kind, term, index, data) in entries() {
        // The databases are at entry 62. Only elections follow.
        if index > 62 {
            break;
        }
        if kind == 0 {
            let applied = store.apply(index, term, &data).unwrap();
            if let Ok(Response::Authenticate(response)) = &applied.outcome {
                assert_eq!(response.token[16..], *format!(".{}", index - 1).as_bytes());
            }
            assert!(applied.outcome.is_ok(), "{index}: {applied:?}");
            continue;
        }
        let change = raftpb::decode_conf_change(data).unwrap();
        match store.conf_change(index, &change).unwrap() {
            MembershipEvent::Added {
                id, learner: true, ..
            } => conf_state.learners.push(id.0),
            MembershipEvent::Added { id, .. } => conf_state.voters.push(id.0),
            MembershipEvent::Removed { .. } => conf_state.learners.clear(),
            other => panic!("{other:?}"),
        }
        store.set_conf_state(index, term, &conf_state).unwrap();
    }
    store.flush().unwrap();
    eventually("compacted", || store.reader().finished_compaction() >= 28);
    (store, backend)
}

fn backend_rows(backend: &MemoryBackend, bucket: Bucket) -> Rows {
    let mut rows = Rows::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    backend
        .view()
        .unwrap()
        .scan(bucket, ALL_ROWS, visit)
        .unwrap();
    rows
}

fn etcd_rows(file: &str, bucket: Bucket) -> Rows {
    let mut rows = Rows::new();
    let file = FileView::open(&fixture(file), 1 << 20).unwrap();
    file.scan(bucket.name().as_bytes(), ALL_ROWS, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

fn format_bytes(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// Formats one row per line, as text where possible.
fn format_rows(rows: &Rows) -> String {
    let line = |(key, value): &(Vec<u8>, Vec<u8>)| {
        format!("{} = {}\n", format_bytes(key), format_bytes(value))
    };
    rows.iter().map(line).collect()
}

#[test]
fn applying_an_etcd_log_produces_the_same_rows_as_etcd_3_5() {
    let (store, backend) = apply_log();
    for bucket in Bucket::ALL {
        let actual = backend_rows(&backend, bucket);
        let expected = etcd_rows("bulk.db", bucket);
        assert_eq!(
            format_rows(&actual),
            format_rows(&expected),
            "bucket {}",
            bucket.name()
        );
    }
    let membership = store.reader().membership();
    assert_eq!(membership.members().len(), 3);
    assert!(membership.is_removed(MemberId(0xd0dc_0b27_1fa1_c7df)));
    assert_eq!(
        (
            store.reader().auth().revision(),
            store.reader().auth().enabled()
        ),
        (8, false)
    );
    assert_eq!(
        store.reader().leases().read().keys(0x66ee_a208_2d8d_1d08),
        ["l1"]
    );
}

#[test]
fn applying_an_etcd_log_matches_etcd_3_4_rows_except_for_newer_fields() {
    let (_store, backend) = apply_log();
    for bucket in Bucket::ALL {
        let mut actual = backend_rows(&backend, bucket);
        let mut expected = etcd_rows("go34.db", bucket);
        if bucket == Bucket::AuthUsers {
            // etcd 3.4 does not know the hashed password field, so it hashes an empty password.
            for (_, row) in actual.iter_mut().chain(&mut expected) {
                let mut user = User::decode(&row[..]).unwrap();
                assert!(user.password.starts_with(b"$2a$10$") && user.password.len() == 60);
                user.password = Bytes::new();
                *row = user.encode_to_vec();
            }
        }
        if bucket == Bucket::Meta {
            actual.retain(|(key, _)| key != b"term" && key != b"confState");
        }
        assert_eq!(
            format_rows(&actual),
            format_rows(&expected),
            "bucket {}",
            bucket.name()
        );
    }
}

/// Decodes rows written by etcd 3.6.16 and encodes them again.
#[test]
fn etcd_3_6_rows_round_trip() {
    let rows = |bucket| etcd_rows("go36-snapshot.db", bucket);
    for (_, row) in rows(Bucket::Members) {
        let member = json::parse_member(&row).unwrap();
        assert_eq!(format_bytes(&json::member(&member)), format_bytes(&row));
    }
    let assert_same =
        |reencoded: Vec<u8>, row: Vec<u8>| assert_eq!(format_bytes(&reencoded), format_bytes(&row));
    for (_, row) in rows(Bucket::AuthUsers) {
        assert_same(User::decode(&row[..]).unwrap().encode_to_vec(), row);
    }
    for (_, row) in rows(Bucket::AuthRoles) {
        assert_same(Role::decode(&row[..]).unwrap().encode_to_vec(), row);
    }
    for (_, row) in rows(Bucket::Lease) {
        assert_same(Lease::decode(&row[..]).unwrap().encode_to_vec(), row);
    }
    let backend = MemoryBackend::default();
    let mut batch = Batch::default();
    for bucket in Bucket::ALL {
        for (key, value) in rows(bucket) {
            batch.put(bucket, key, value);
        }
    }
    backend.commit(&batch).unwrap();
    let view = backend.view().unwrap();
    let membership = Membership::load(&*view).unwrap();
    let learners: Vec<_> = membership
        .members()
        .map(|member| member.is_learner)
        .collect();
    assert_eq!(learners, [false, true]);
    assert_eq!(membership.cluster_version(), Some(Version::new(3, 6, 0)));
    let auth = AuthStore::load(&*view).unwrap();
    assert_eq!((auth.revision(), auth.enabled()), (7, false));
    assert!(auth.user("u1").unwrap().options.unwrap().no_password);
    let leases = Leases::load(&*view, 2).unwrap();
    assert_eq!(
        leases
            .iter()
            .map(|(_, times)| times.granted_s)
            .collect::<Vec<_>>(),
        [86_400]
    );
}

/// Checks the hashes that three members of the cluster returned.
#[test]
fn applying_an_etcd_log_produces_the_same_hashes_as_etcd() {
    let (store, _) = apply_log();
    for (revision, hash) in [
        (0, 3_468_069_608),
        (29, 2_574_489_185),
        (31, 880_151_855),
        (32, 1_717_909_043),
        (34, 3_773_432_267),
    ] {
        let (response, current) = store.reader().hash_kv(revision).unwrap();
        assert_eq!(
            (response.hash, response.compact_revision, current),
            (hash, 28, 35),
            "at {revision}"
        );
    }
}
