//! Configuration changes and published attributes from the log, with crashes and replays.

use std::{
    assert_matches,
    sync::{Arc, atomic::Ordering::Acquire},
    time::Duration,
};

use bytes::Bytes;
use kvstore::{
    FatalError, Response, SideEffect, Store, StoreConfig,
    backend::{Backend, Batch, Bucket, memory::MemoryBackend},
    membership::{MembershipError, MembershipEvent},
    pb::{
        etcdserverpb::InternalRaftRequest,
        membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
    },
    v2store,
};
use prost::Message;
use testkit::{internal, raftpb, request, wait::eventually};
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState, EntryType, Snapshot},
};

fn add(id: u64, kind: ConfChangeType) -> ConfChange {
    let learner = if kind == ConfChangeType::AddLearnerNode {
        r#","isLearner":true"#
    } else {
        ""
    };
    let context = format!(r#"{{"id":{id},"peerURLs":["http://127.0.0.1:{id}"]{learner}}}"#);
    raftpb::conf_change(1000 + id, kind, id, context)
}

fn remove(id: u64) -> ConfChange {
    raftpb::conf_change(2000 + id, ConfChangeType::RemoveNode, id, "")
}

fn publish_attributes(id: u64, name: &str) -> Bytes {
    let request = InternalRaftRequest {
        header: Some(request::header(77)),
        cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
            member_id: id,
            member_attributes: Some(Attributes {
                name: name.to_owned().into(),
                client_urls: vec![format!("http://{name}:2379").into()],
            }),
        }),
        ..Default::default()
    };
    request.encode_to_vec().into()
}

fn fast_flush_config() -> StoreConfig {
    StoreConfig {
        flush_interval: Duration::from_millis(1),
        member_id: MemberId(1),
        ..config()
    }
}

#[derive(Clone)]
enum Entry {
    Normal(Bytes),
    Change(ConfChange),
}
use Entry::{Change, Normal};

use crate::common::*;

impl Entry {
    /// Converts this into the raft log entry at `index`.
    fn to_raft_entry(&self, index: u64) -> transport_core::raftpb::Entry {
        let (kind, data) = match self {
            Normal(data) => (EntryType::Normal, data.clone()),
            Change(change) => (EntryType::ConfChange, change.encode_gogo()),
        };
        transport_core::raftpb::Entry {
            entry_type: kind as i32,
            term: 1,
            index,
            data,
        }
    }
}

/// Applies entries as a node does, recording the new raft configuration after each configuration change. Returns the
/// result of each change.
fn apply_all(
    store: &mut Store,
    entries: &[Entry],
) -> Vec<Result<MembershipEvent, MembershipError>> {
    let mut results = Vec::new();
    let mut state = ConfState::default();
    for (index, entry) in (1..).zip(entries) {
        match entry {
            Normal(data) => drop(store.apply(index, 1, data).unwrap()),
            Change(change) => {
                let result = store.conf_change(index, change);
                if result.is_ok() {
                    state = state.after(change);
                }
                store.set_conf_state(index, 1, &state).unwrap();
                results.push(result);
            }
        }
        store.publish().unwrap();
    }
    results
}

fn entries() -> Vec<Entry> {
    use ConfChangeType::{AddLearnerNode, AddNode};
    vec![
        Change(add(1, AddNode)),
        Change(add(2, AddNode)),
        Normal(Bytes::new()),
        Normal(publish_attributes(1, "one")),
        Change(add(2, AddNode)), // rejected: already exists
        Change(add(3, AddLearnerNode)),
        Change(add(4, AddLearnerNode)), // rejected: too many learners
        Change(remove(2)),
        Normal(publish_attributes(2, "late")), // ignored: removed
        Change(add(2, AddNode)),               // rejected: permanently removed
        Change(remove(9)),                     // rejected: unknown member
    ]
}

fn accepted_flags(results: &[Result<MembershipEvent, MembershipError>]) -> Vec<bool> {
    results.iter().map(Result::is_ok).collect()
}

const ACCEPTED: [bool; 8] = [true, true, false, true, false, true, false, false];

#[test]
fn conf_changes_are_validated_stored_and_survive_a_restart() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    let results = apply_all(&mut store, &entries());
    assert_eq!(accepted_flags(&results), ACCEPTED);
    assert_eq!(results[2], Err(MembershipError::IdExists));
    assert_eq!(results[4], Err(MembershipError::TooManyLearners));
    assert_eq!(results[6], Err(MembershipError::IdRemoved));
    assert_eq!(results[7], Err(MembershipError::IdNotFound));
    let check = |store: &Store| {
        let reader = store.reader();
        let members: Vec<_> = reader
            .members()
            .iter()
            .map(|member| (member.id.0, member.name.clone(), member.is_learner))
            .collect();
        assert_eq!(
            members,
            [(1, "one".into(), false), (3, String::new(), true)]
        );
        assert!(reader.is_removed(MemberId(2)) && !reader.is_removed(MemberId(9)));
        assert_eq!(reader.conf_state().voters, [1]);
        assert_eq!(store.applied(), (11, 1));
    };
    check(&store);
    store.close().unwrap();
    let conf_state = backend
        .view()
        .unwrap()
        .get(Bucket::Meta, b"confState")
        .unwrap();
    assert_eq!(
        conf_state.unwrap(),
        br#"{"voters":[1],"learners":[3],"auto_leave":false}"#
    );
    check(&Store::open_on(fast_flush_config(), backend).unwrap());
}

/// A new member's snapshot is taken from the last backend commit, so that commit must already include the member.
#[test]
fn a_configuration_change_is_committed_immediately() {
    let slow_flush_config = StoreConfig {
        flush_interval: Duration::from_secs(3600),
        ..fast_flush_config()
    };
    let mut store = Store::open_on(slow_flush_config, Arc::new(MemoryBackend::default())).unwrap();
    let initial_member = Change(add(1, ConfChangeType::AddNode));
    apply_all(&mut store, &[initial_member]);
    store.flush().unwrap();

    let learner = add(3, ConfChangeType::AddLearnerNode);
    store.conf_change(2, &learner).unwrap();
    let state = ConfState {
        voters: vec![1],
        learners: vec![3],
        ..Default::default()
    };
    store.set_conf_state(2, 1, &state).unwrap();
    store.publish().unwrap();
    eventually("stored", || store.durable().load(Acquire) >= 2);
}

#[test]
fn a_replayed_conf_change_has_its_original_result() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    let all_entries = entries();
    let original_results = apply_all(&mut store, &all_entries);
    // A snapshot after the first six entries.
    let partial_backend = Arc::new(MemoryBackend::default());
    let mut partial_store = Store::open_on(fast_flush_config(), partial_backend).unwrap();
    apply_all(&mut partial_store, &all_entries[..6]);
    partial_store.flush().unwrap();
    let snapshot: Snapshot = partial_store.durable_snapshot().unwrap().unwrap();
    assert_eq!(snapshot.metadata.as_ref().unwrap().index, 6);
    let members = store.reader().members();
    store.close().unwrap();

    // Raft starts without a snapshot and replays all changes.
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    store.begin_replay(None).unwrap();
    assert_eq!(apply_all(&mut store, &all_entries), original_results);
    assert_eq!(
        store.reader().members(),
        members,
        "and changes nothing again"
    );
    store.close().unwrap();

    // Raft starts from the snapshot and replays the later changes.
    let mut store = Store::open_on(fast_flush_config(), backend).unwrap();
    store.begin_replay(Some(&snapshot)).unwrap();
    let mut results = Vec::new();
    for (index, entry) in (1..).zip(&all_entries).skip(6) {
        match entry {
            Normal(data) => drop(store.apply(index, 1, data).unwrap()),
            Change(change) => {
                results.push(store.conf_change(index, change));
                store
                    .set_conf_state(index, 1, &ConfState::default())
                    .unwrap();
            }
        }
    }
    assert_eq!(results, original_results[4..]);
    assert_eq!(
        store.reader().conf_state().voters,
        [1],
        "what is stored already stays"
    );
}

/// The member rows are as etcd 3.5.1 leaves them, with a member and the configuration of an older cluster.
#[test]
fn stale_members_and_conf_state_are_corrected_from_the_raft_log() {
    let promotion = ConfChange {
        context: r#"{"id":3,"peerURLs":null,"isPromote":true}"#.into(),
        ..add(3, ConfChangeType::AddNode)
    };
    let url_update = ConfChange {
        change_type: ConfChangeType::UpdateNode as i32,
        context: r#"{"id":1,"peerURLs":["http://127.0.0.1:99"]}"#.into(),
        ..add(1, ConfChangeType::AddNode)
    };
    let mut all_entries = entries();
    all_entries.extend([
        Change(promotion),
        Change(url_update),
        Normal(publish_attributes(3, "three")),
        Change(add(5, ConfChangeType::AddLearnerNode)),
    ]);
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    apply_all(&mut store, &all_entries);
    let expected = store.reader().members();
    assert_eq!(expected.len(), 3);
    store.close().unwrap();

    let log: Vec<_> = (1..)
        .zip(&all_entries)
        .map(|(index, entry)| entry.to_raft_entry(index))
        .collect();
    for snapshot_index in [0, 6, log.len()] {
        let snapshot = snapshot_after(&all_entries[..snapshot_index]);
        let mut stale_rows = Batch::default();
        let learner = r#"{"id":3,"peerURLs":["http://127.0.0.1:3"],"isLearner":true}"#;
        stale_rows.put(Bucket::Members, "3", learner);
        stale_rows.put(
            Bucket::Members,
            "1",
            r#"{"id":1,"peerURLs":["http://127.0.0.1:1"]}"#,
        );
        stale_rows.put(
            Bucket::Members,
            "7",
            r#"{"id":7,"peerURLs":["http://127.0.0.1:7"]}"#,
        );
        stale_rows.put(
            Bucket::Meta,
            "confState",
            r#"{"voters":[7],"auto_leave":false}"#,
        );
        backend.commit(&stale_rows).unwrap();

        let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
        assert_ne!(store.reader().members(), expected);
        // Only the database, not the log, shows that member 4 was rejected.
        store
            .correct_membership(snapshot.as_ref(), &log[snapshot_index..])
            .unwrap();
        assert_eq!(store.reader().members(), expected, "{snapshot_index}");
        // The corrections are committed, so no snapshot contains the stale members.
        let (document, metadata) = store
            .durable_snapshot()
            .unwrap()
            .map(|snapshot| (snapshot.data, snapshot.metadata.unwrap()))
            .unwrap();
        let document = v2store::parse(&document).unwrap();
        assert!(document.members().eq(&expected));
        let conf_state = metadata.conf_state.unwrap();
        assert_eq!(
            (conf_state.voters, conf_state.learners),
            (vec![1, 3], vec![5])
        );
        store.close().unwrap();
    }
}

/// `etcdutl snapshot restore` leaves the configuration of the old cluster in the database.
#[test]
fn conf_state_is_corrected_from_the_log_even_if_the_snapshot_has_no_v2store_data() {
    let log = entries();
    for snapshot_index in 1..=log.len() {
        let backend = Arc::new(MemoryBackend::default());
        let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
        apply_all(&mut store, &log);
        let expected = store.reader().conf_state();
        store.close().unwrap();
        let mut stale_rows = Batch::default();
        stale_rows.put(
            Bucket::Meta,
            "confState",
            r#"{"voters":[77],"auto_leave":false}"#,
        );
        backend.commit(&stale_rows).unwrap();

        let mut store = Store::open_on(fast_flush_config(), backend).unwrap();
        assert_eq!(store.reader().conf_state().voters, [77]);
        let mut snapshot = snapshot_after(&log[..snapshot_index]).unwrap();
        snapshot.data.clear();
        let raft_entries: Vec<_> = (1..)
            .zip(&log)
            .map(|(index, entry)| entry.to_raft_entry(index))
            .collect();
        let result = store.correct_membership(Some(&snapshot), &raft_entries[snapshot_index..]);
        result.unwrap();
        let actual = store.reader().conf_state();
        assert_eq!(
            (&actual.voters, &actual.learners),
            (&expected.voters, &expected.learners),
            "{snapshot_index}"
        );
    }
}

/// Returns the snapshot of a store that has applied these entries, or `None` if there are no entries.
fn snapshot_after(entries: &[Entry]) -> Option<Snapshot> {
    let mut store =
        Store::open_on(fast_flush_config(), Arc::new(MemoryBackend::default())).unwrap();
    apply_all(&mut store, entries);
    store.flush().unwrap();
    store.durable_snapshot().unwrap()
}

#[test]
fn an_etcd_3_4_database_gets_a_conf_state_and_term() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    apply_all(&mut store, &entries());
    store.close().unwrap();
    let mut remove_conf_state = Batch::default();
    remove_conf_state.delete(Bucket::Meta, b"confState".to_vec());
    backend.commit(&remove_conf_state).unwrap();

    let mut store = Store::open_on(fast_flush_config(), backend).unwrap();
    let conf_state = store.reader().conf_state();
    assert_eq!(
        (&*conf_state.voters, &*conf_state.learners),
        (&[1][..], &[3][..])
    );
    // etcd 3.4 stores the index but not the term.
    store.correct_term(9).unwrap();
    let snapshot = store.durable_snapshot().unwrap().unwrap();
    let metadata = snapshot.metadata.unwrap();
    assert_eq!((metadata.index, metadata.term), (11, 9));
    assert_eq!(metadata.conf_state.unwrap(), *conf_state);
}

#[test]
fn a_conf_change_is_not_persisted_until_its_entry_is_fully_applied() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    store.apply(1, 1, &Bytes::new()).unwrap();
    let change = add(1, ConfChangeType::AddNode);
    store.conf_change(2, &change).unwrap();
    // A flush before raft has decided must not store half of the entry.
    store.flush().unwrap();
    drop(store);
    let mut store = Store::open_on(fast_flush_config(), backend).unwrap();
    assert_eq!(store.applied().0, 1);
    assert!(store.reader().members().is_empty());
    assert!(
        store.conf_change(2, &change).is_ok(),
        "so it can be applied again"
    );
}

/// etcd 3.6 members publish the bytes of `--name` unchanged. Their JSON rows have a replacement character for each
/// invalid byte, and so do those of node-bin.
#[test]
fn a_published_name_need_not_be_utf8() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open_on(fast_flush_config(), backend.clone()).unwrap();
    // Field 1301 with member 1 and the name "n", ff, e2, 82, followed by the header.
    let publish = b"\xaa\x51\x0a\x08\x01\x12\x06\x0a\x04n\xff\xe2\x82\xa2\x06\x02\x08\x07";
    let entries = [
        Change(add(1, ConfChangeType::AddNode)),
        Normal(Bytes::from_static(publish)),
    ];
    apply_all(&mut store, &entries);
    let name = |store: &Store| store.reader().members().swap_remove(0).name;
    assert_eq!(name(&store), "n\u{fffd}\u{fffd}\u{fffd}");
    store.close().unwrap();
    let reopened = Store::open_on(fast_flush_config(), backend).unwrap();
    assert_eq!(name(&reopened), "n\u{fffd}\u{fffd}\u{fffd}");
}

#[test]
fn attributes_of_an_unknown_member_are_fatal() {
    let mut test_store = TestStore::new();
    let outcome = test_store.try_apply_bytes(publish_attributes(5, "five"));
    assert_matches!(outcome, Err(FatalError::Impossible { index: 1, .. }));
}

#[test]
fn the_schema_version_follows_the_cluster_version() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_backend(backend.clone());
    let storage_version = |test_store: &mut TestStore| {
        test_store.store.flush().unwrap();
        let row = backend
            .view()
            .unwrap()
            .get(Bucket::Meta, b"storageVersion")
            .unwrap();
        row.map(|row| String::from_utf8(row).unwrap())
    };
    for (version, expected) in [("3.5.0", None), ("3.6.0", Some("3.6.0")), ("3.5.0", None)] {
        let applied = test_store.apply(internal!(
            cluster_version_set = ClusterVersionSetRequest {
                ver: version.into(),
            }
        ));
        assert_eq!(applied.outcome, Ok(Response::Empty));
        assert_matches!(applied.side_effect, Some(SideEffect::ClusterVersion { .. }));
        assert_eq!(storage_version(&mut test_store).as_deref(), expected);
    }
}

#[test]
fn replay_re_adds_members_that_etcd_3_4_stored_without_a_consistent_index() {
    let backend = Arc::new(MemoryBackend::default());
    let mut rows = Batch::default();
    rows.put(
        Bucket::Members,
        "1",
        r#"{"id":1,"peerURLs":["http://127.0.0.1:1"]}"#,
    );
    backend.commit(&rows).unwrap();
    let change = add(1, ConfChangeType::AddNode);
    let mut store = Store::open_on(fast_flush_config(), backend).unwrap();
    store
        .correct_membership(None, &[Change(change.clone()).to_raft_entry(1)])
        .unwrap();
    store.conf_change(1, &change).expect("not a duplicate");
}
