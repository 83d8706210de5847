//! Random histories: no true state has a mismatch, and one that lacks an entry has.

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};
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
    numbered.map(|(index, one)| entry(index, "", one)).collect()
}

fn store() -> Rebuilt {
    Rebuilt::open(None, None, &mut drop).unwrap()
}

fn audit(store: &Rebuilt, entries: &[Entry]) -> Result<bool, Mismatch> {
    let audit = store.audit(&entries.iter().collect::<Vec<_>>());
    audit.map(|audit| audit.has_last_write)
}

/// Few keys and values, so that many entries could have written a row.
fn key(random: &mut SmallRng) -> Bytes {
    vec![random.random_range(b'a'..b'g')].into()
}

fn range_end(random: &mut SmallRng) -> Bytes {
    ["", "", "", "", "d", "\0"][random.random_range(0..6)].into()
}

fn operation(random: &mut SmallRng, depth: u32) -> Op {
    match random.random_range(0..if depth < 2 { 20 } else { 14 }) {
        0..10 => Op::RequestPut(PutRequest {
            key: key(random),
            value: vec![random.random_range(0..2)].into(),
            lease: random.random_range(-4..3i64).max(0),
            ignore_value: random.random_bool(0.05),
            ignore_lease: random.random_bool(0.05),
            ..Default::default()
        }),
        10..13 => Op::RequestDeleteRange(DeleteRangeRequest {
            key: key(random),
            range_end: range_end(random),
            ..Default::default()
        }),
        13 => Op::RequestRange(RangeRequest {
            key: key(random),
            revision: random.random_range(-20..20i64).max(0),
            ..Default::default()
        }),
        _ => {
            let compare = vec![Compare {
                key: key(random),
                range_end: range_end(random),
                target_union: Some(TargetUnion::Version(random.random_range(0..3))),
                ..Default::default()
            }];
            let [success, failure] = [3, 2].map(|most| {
                let count = random.random_range(0..most);
                let requests = (0..count).map(|_| Some(operation(random, depth + 1)));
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

/// Whether a proposer lets it into the log: no key is put twice, or put and deleted.
fn is_proposable(txn: &TxnRequest) -> bool {
    use super::steps::{Change, changes_of, flatten};
    [&txn.success, &txn.failure].into_iter().all(|branch| {
        let changes = changes_of(flatten(branch));
        changes.iter().all(|change| {
            let Change::Put(put) = change else {
                return true;
            };
            let names = |other: &&Change<'_>| other.keys().contains(&put.key);
            changes.iter().filter(names).count() == 1
        })
    })
}

fn request(random: &mut SmallRng, revision: i64, has_gates: bool) -> Request {
    let id = random.random_range(1..3);
    match random.random_range(0..if has_gates { 46 } else { 40 }) {
        0..3 => Request::LeaseGrant(LeaseGrantRequest { id, ttl: 100 }),
        3..5 => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        5..7 => Request::Compaction(request::compaction(revision - random.random_range(-1..4))),
        7..40 => match operation(random, 0) {
            Op::RequestPut(put) => Request::Put(put),
            Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
            Op::RequestTxn(txn) if is_proposable(&txn) => Request::Txn(txn),
            _ => Request::AuthUserList(AuthUserListRequest {}),
        },
        40..43 => Request::Alarm(AlarmRequest {
            action: [1, 2, 2][random.random_range(0..3)],
            member_id: 1,
            alarm: AlarmType::Nospace as i32,
        }),
        43 => Request::AuthEnable(AuthEnableRequest {}),
        44 => Request::AuthDisable(AuthDisableRequest {}),
        _ => Request::AuthUserGrantRole(request::grant_role("root", "root")),
    }
}

#[test]
fn a_true_state_has_no_mismatch_after_a_write() {
    let mut audits = 0;
    let mut doubts = 0;
    for seed in 0..24 {
        let random = &mut SmallRng::seed_from_u64(seed);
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
            let user = ["root", "root", "root", "guest"][random.random_range(0..4)];
            log.push(entry(
                index,
                user,
                &request(random, revision, seed % 2 == 1),
            ));
            store.apply(&log).unwrap();
            if store.reader().revision() > revision {
                last_write = index as u64;
            }
            let first = random.random_range(0..log.len());
            for window in [&log[..], &log[first..]] {
                audits += 1;
                match audit(&store, window) {
                    Ok(_) => {}
                    // The log does not show why this entry was refused.
                    Err(Mismatch::Keys(entry, _) | Mismatch::Doubtful(entry))
                        if entry > last_write =>
                    {
                        doubts += 1
                    }
                    Err(error) => panic!(
                        "seed {seed}, entries {} to {index}: {error}",
                        window[0].index
                    ),
                }
            }
        }
    }
    println!("{doubts} doubts in {audits} audits");
    assert!(doubts * 20 < audits);
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Request {
    Request::Put(request::leased_put(key, value, lease))
}

/// A transaction that creates a key if it does not exist.
fn creation(value: &'static str) -> Request {
    let Request::Put(created) = put("created", value, 0) else {
        unreachable!()
    };
    let absent = Compare {
        key: created.key.clone(),
        ..Default::default()
    };
    Request::Txn(request::txn_if(absent, created))
}

#[test]
fn a_state_that_lacks_an_entry_has_a_mismatch() {
    let requests = [
        put("kept", "1", 0),
        put("deleted", "1", 0),
        Request::AuthRoleAdd(AuthRoleAddRequest { name: "r".into() }),
        Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 100 }),
        put("expires", "1", 1),
        // The state lacks one of the following.
        Request::LeaseGrant(LeaseGrantRequest { id: 2, ttl: 100 }),
        put("kept", "2", 0),
        creation("1"),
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
    for (lacking, is_compacted) in (5..=requests.len()).flat_map(|at| [(at, false), (at, true)]) {
        let mut store = store();
        let mut log = entries(&requests);
        let mut applied = log.clone();
        if let Some(entry) = applied.get_mut(lacking) {
            entry.data = Bytes::new();
        }
        store.apply(&applied).unwrap();
        if is_compacted {
            let revision = store.reader().revision();
            let physical = false;
            let compaction = Request::Compaction(CompactionRequest { revision, physical });
            log.push(entry(log.len() + 1, "", &compaction));
            store.apply(&log).unwrap();
        }
        let found = audit(&store, &log);
        let is_true = lacking == requests.len();
        assert_eq!(
            found.ok(),
            is_true.then_some(true),
            "{lacking}, {is_compacted}"
        );
    }
}

#[test]
fn a_compacted_value_that_no_transaction_has_written_is_a_mismatch() {
    let revision = 3;
    let physical = false;
    let compaction = Request::Compaction(CompactionRequest { revision, physical });
    let log = |value| entries(&[put("first", "1", 0), creation(value), compaction.clone()]);
    let mut store = store();
    store.apply(&log("1")).unwrap();
    assert!(audit(&store, &log("1")).is_ok());
    assert!(matches!(
        audit(&store, &log("2")),
        Err(Mismatch::Unwritten(3))
    ));
}
