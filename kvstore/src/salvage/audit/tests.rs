//! Audits random histories: a correct state has no mismatch, and a state that is missing an entry has one.

use std::assert_matches;

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::{raftpb, request};
use transport_core::raftpb::Entry;

use super::Mismatch;
use crate::{
    pb::{
        authpb::{Permission, UserAddOptions},
        etcdserverpb::{compare::TargetUnion, request_op::Request as Op, *},
    },
    request::Request,
    salvage::Rebuilt,
};

fn entry(index: usize, user: &'static str, request: &Request) -> Entry {
    let header = RequestHeader {
        id: index as u64,
        username: user.into(),
        auth_revision: u64::MAX,
    };
    raftpb::entry(index as u64, 2, request.encode(&header))
}

fn entries(requests: &[Request]) -> Vec<Entry> {
    let numbered = (1..).zip(requests);
    numbered
        .map(|(index, request)| entry(index, "", request))
        .collect()
}

fn store() -> Rebuilt {
    Rebuilt::open(None, None, &mut drop).unwrap()
}

fn audit(store: &Rebuilt, entries: &[Entry]) -> Result<bool, Mismatch> {
    let audit = store.audit(&entries.iter().collect::<Vec<_>>());
    audit.map(|audit| audit.has_last_write)
}

/// Uses few keys and values, so that many entries could have written any given row.
fn key(rng: &mut SmallRng) -> Bytes {
    vec![rng.random_range(b'a'..b'g')].into()
}

fn range_end(rng: &mut SmallRng) -> Bytes {
    ["", "", "", "", "d", "\0"][rng.random_range(0..6)].into()
}

fn operation(rng: &mut SmallRng, depth: u32) -> Op {
    match rng.random_range(0..if depth < 2 { 20 } else { 14 }) {
        0..10 => Op::RequestPut(PutRequest {
            key: key(rng),
            value: vec![rng.random_range(0..2)].into(),
            lease: rng.random_range(-4..3i64).max(0),
            ignore_value: rng.random_bool(0.05),
            ignore_lease: rng.random_bool(0.05),
            ..Default::default()
        }),
        10..13 => Op::RequestDeleteRange(DeleteRangeRequest {
            key: key(rng),
            range_end: range_end(rng),
            ..Default::default()
        }),
        13 => Op::RequestRange(RangeRequest {
            key: key(rng),
            revision: rng.random_range(-20..20i64).max(0),
            ..Default::default()
        }),
        _ => {
            let compare = vec![Compare {
                key: key(rng),
                range_end: range_end(rng),
                target_union: Some(TargetUnion::Version(rng.random_range(0..3))),
                ..Default::default()
            }];
            let [success, failure] = [3, 2].map(|max| {
                let count = rng.random_range(0..max);
                let requests = (0..count).map(|_| Some(operation(rng, depth + 1)));
                requests.map(|request| RequestOp { request }).collect()
            });
            Op::RequestTxn(TxnRequest {
                compare,
                success,
                failure,
            })
        }
    }
}

/// Returns whether a proposer would accept the transaction: no key is put twice, or both put and deleted.
fn is_proposable(txn: &TxnRequest) -> bool {
    use super::decoded_log::{Change, collect_changes, flatten};
    [&txn.success, &txn.failure].into_iter().all(|branch| {
        let changes = collect_changes(flatten(branch));
        changes.iter().all(|change| {
            let Change::Put(put) = change else {
                return true;
            };
            let touches_key = |other: &&Change<'_>| other.keys().contains(&put.key);
            changes.iter().filter(touches_key).count() == 1
        })
    })
}

fn request(rng: &mut SmallRng, revision: i64, has_alarms_and_auth: bool) -> Request {
    let id = rng.random_range(1..3);
    match rng.random_range(0..if has_alarms_and_auth { 46 } else { 40 }) {
        0..3 => Request::LeaseGrant(LeaseGrantRequest { id, ttl: 100 }),
        3..5 => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        5..7 => Request::Compaction(request::compaction(revision - rng.random_range(-1..4))),
        7..40 => match operation(rng, 0) {
            Op::RequestPut(put) => Request::Put(put),
            Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
            Op::RequestTxn(txn) if is_proposable(&txn) => Request::Txn(txn),
            _ => Request::AuthUserList(AuthUserListRequest {}),
        },
        40..43 => Request::Alarm(AlarmRequest {
            action: [1, 2, 2][rng.random_range(0..3)],
            member_id: 1,
            alarm: AlarmType::Nospace as i32,
        }),
        43 => Request::AuthEnable(AuthEnableRequest {}),
        44 => Request::AuthDisable(AuthDisableRequest {}),
        _ => Request::AuthUserGrantRole(request::grant_role("root", "root")),
    }
}

#[test]
fn the_audit_finds_no_mismatch_in_a_correct_store_up_to_its_last_write() {
    let mut audits = 0;
    let mut inconclusive = 0;
    for seed in 0..24 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let root = Request::AuthUserAdd(AuthUserAddRequest {
            name: "root".into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        });
        let mut store = store();
        let mut log = entries(&[root]);
        let mut last_write = 0;
        for index in 2..120 {
            let revision = store.reader().revision();
            let user = ["root", "root", "root", "guest"][rng.random_range(0..4)];
            log.push(entry(index, user, &request(rng, revision, seed % 2 == 1)));
            store.apply(&log).unwrap();
            if store.reader().revision() > revision {
                last_write = index as u64;
            }
            let first = rng.random_range(0..log.len());
            for window in [&log[..], &log[first..]] {
                audits += 1;
                match audit(&store, window) {
                    Ok(_) => {}
                    // The log does not show why this entry was rejected.
                    Err(Mismatch::Keys(entry, _) | Mismatch::Inconclusive(entry))
                        if entry > last_write =>
                    {
                        inconclusive += 1
                    }
                    Err(error) => panic!(
                        "seed {seed}, entries {} to {index}: {error}",
                        window[0].index
                    ),
                }
            }
        }
    }
    println!("{inconclusive} doubts in {audits} audits");
    assert!(inconclusive * 20 < audits);
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Request {
    Request::Put(request::leased_put(key, value, lease))
}

/// A transaction that creates a key if it does not exist.
fn create_if_absent(value: &'static str) -> Request {
    let Request::Put(put_request) = put("created", value, 0) else {
        unreachable!()
    };
    let is_absent = Compare {
        key: put_request.key.clone(),
        ..Default::default()
    };
    Request::Txn(request::txn_if(is_absent, put_request))
}

#[test]
fn the_audit_detects_a_store_that_skipped_a_log_entry() {
    let requests = [
        put("kept", "1", 0),
        put("deleted", "1", 0),
        Request::AuthRoleAdd(AuthRoleAddRequest { name: "r".into() }),
        Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 100 }),
        put("expires", "1", 1),
        // The state is missing one of the following entries.
        Request::LeaseGrant(LeaseGrantRequest { id: 2, ttl: 100 }),
        put("kept", "2", 0),
        create_if_absent("1"),
        Request::DeleteRange(request::delete("deleted", "")),
        Request::LeaseRevoke(LeaseRevokeRequest { id: 1 }),
        Request::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: "r".into(),
            perm: Some(Permission {
                key: "a".into(),
                ..Default::default()
            }),
        }),
        put("last", "1", 0),
    ];
    for (missing_index, is_compacted) in
        (5..=requests.len()).flat_map(|index| [(index, false), (index, true)])
    {
        let mut store = store();
        let mut log = entries(&requests);
        let mut applied_entries = log.clone();
        if let Some(entry) = applied_entries.get_mut(missing_index) {
            entry.data = Bytes::new();
        }
        store.apply(&applied_entries).unwrap();
        if is_compacted {
            let revision = store.reader().revision();
            let physical = false;
            let compaction = Request::Compaction(CompactionRequest { revision, physical });
            log.push(entry(log.len() + 1, "", &compaction));
            store.apply(&log).unwrap();
        }
        let result = audit(&store, &log);
        let is_complete = missing_index == requests.len();
        assert_eq!(
            result.ok(),
            is_complete.then_some(true),
            "{missing_index}, {is_compacted}"
        );
    }
}

#[test]
fn the_audit_detects_a_value_that_no_logged_txn_wrote_even_after_compaction() {
    let revision = 3;
    let physical = false;
    let compaction = Request::Compaction(CompactionRequest { revision, physical });
    let log = |value| {
        entries(&[
            put("first", "1", 0),
            create_if_absent(value),
            compaction.clone(),
        ])
    };
    let mut store = store();
    store.apply(&log("1")).unwrap();
    assert!(audit(&store, &log("1")).is_ok());
    assert_matches!(audit(&store, &log("2")), Err(Mismatch::Unwritten(3)));
}
