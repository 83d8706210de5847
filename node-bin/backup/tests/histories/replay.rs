//! Invariant 1: an export equals the state at that entry, or fails.

use std::{assert_matches, collections::BTreeMap};

use bytes::Bytes;
use kvstore::{
    Request,
    pb::{
        authpb::Permission,
        etcdserverpb::{request_op::Request as Op, *},
    },
    salvage::ApplyRules,
};
use node_backup::{BackupError, Target};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;
use transport_core::raftpb::{ConfChangeType, EntryType};

use crate::harness::{AUTH_NAMES, Member, RULES, TestBucket, export};

fn random_key(rng: &mut SmallRng) -> Bytes {
    format!("k{}", rng.random_range(0..10)).into()
}

fn random_op(rng: &mut SmallRng, revision: i64, depth: u32) -> Op {
    match rng.random_range(0..8) {
        0 => Op::RequestDeleteRange(DeleteRangeRequest {
            key: random_key(rng),
            range_end: if rng.random() {
                random_key(rng)
            } else {
                Bytes::new()
            },
            prev_kv: rng.random(),
        }),
        1 => Op::RequestRange(RangeRequest {
            key: random_key(rng),
            revision: rng.random_range(0..revision + 2),
            ..Default::default()
        }),
        2 | 3 if depth < 2 => {
            let compare = Compare {
                key: random_key(rng),
                target_union: Some(compare::TargetUnion::Version(rng.random_range(0..2))),
                ..Default::default()
            };
            // The server rejects a transaction that writes a key twice, so a branch has at most one write.
            let mut branch = || {
                let read = Op::RequestRange(RangeRequest {
                    key: random_key(rng),
                    revision: rng.random_range(revision / 2..revision + 1),
                    ..Default::default()
                });
                [read, random_op(rng, revision, depth + 1)]
                    .map(|op| RequestOp { request: Some(op) })
                    .into()
            };
            Op::RequestTxn(TxnRequest {
                compare: vec![compare],
                success: branch(),
                failure: branch(),
            })
        }
        _ => Op::RequestPut(PutRequest {
            key: random_key(rng),
            value: rng.random::<u32>().to_string().into(),
            lease: rng.random_range(-4..4).max(0),
            ..Default::default()
        }),
    }
}

/// Applies a random entry. Many of them are rejected.
pub(crate) fn apply_random_entry(member: &mut Member, rng: &mut SmallRng) {
    let revision = member.store.reader().revision();
    let [name, role] = [(); 2].map(|()| Bytes::from(*AUTH_NAMES.choose(rng).unwrap()));
    let id = rng.random_range(1..4);
    let request = match rng.random_range(0..40) {
        0 => return member.apply(EntryType::Normal, Bytes::new()),
        1 => return member.conf_change(ConfChangeType::AddLearnerNode, rng.random_range(3..30)),
        2..=4 => Request::LeaseGrant(LeaseGrantRequest {
            id,
            ttl: rng.random_range(1..9),
        }),
        5 => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        6 => Request::LeaseCheckpoint(LeaseCheckpointRequest {
            checkpoints: vec![LeaseCheckpoint {
                id,
                remaining_ttl: 1,
            }],
        }),
        7 => Request::Compaction(CompactionRequest {
            revision: rng.random_range(0..revision + 2),
            physical: false,
        }),
        8 | 9 => Request::Alarm(AlarmRequest {
            action: if rng.random_ratio(1, 5) { 1 } else { 2 },
            member_id: 1,
            alarm: AlarmType::Nospace as i32,
        }),
        10 | 11 => Request::AuthUserAdd(AuthUserAddRequest {
            name,
            hashed_password: "aGFzaA==".into(),
            ..Default::default()
        }),
        12 => Request::AuthUserDelete(AuthUserDeleteRequest { name }),
        13 => Request::AuthRoleAdd(AuthRoleAddRequest { name }),
        14 | 15 => Request::AuthUserGrantRole(AuthUserGrantRoleRequest {
            user: name.clone(),
            role: name,
        }),
        16 => Request::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: role,
            perm: Some(Permission {
                perm_type: 2,
                key: random_key(rng),
                range_end: "l".into(),
            }),
        }),
        17 => Request::AuthEnable(AuthEnableRequest {}),
        18 => Request::AuthDisable(AuthDisableRequest {}),
        _ => match random_op(rng, revision, 0) {
            Op::RequestPut(put) => Request::Put(put),
            Op::RequestRange(range) => Request::Range(range),
            Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
            Op::RequestTxn(txn) => Request::Txn(txn),
        },
    };
    member.request(AUTH_NAMES.choose(rng).unwrap(), request);
}

#[tokio::test]
async fn exports_equal_the_recorded_states_under_any_settings() {
    let unusual_rules = ApplyRules {
        max_learners: 3,
        min_lease_ttl_s: 6,
        persist_lease_checkpoints: true,
    };
    // With a quota of one byte, the member executes each put but responds "no space".
    for (seed, rules, quota) in [(1, RULES, 0), (2, unusual_rules, 1)] {
        let bucket = TestBucket::new(seed == 1);
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut member = Member::new(1, rules, quota);
        member.start(&bucket);
        member.wait_until_covered().await;
        for round in 1..500 {
            apply_random_entry(&mut member, &mut rng);
            match round {
                _ if round % 200 == 0 => member.force_next_base(&bucket).await,
                _ if round % 25 == 0 => member.wait_until_covered().await,
                _ => {}
            }
        }
        member.stop().await;
        let archive = bucket.archive();
        let history = bucket.newest_history();
        let last_index = member.current_state().0;
        let export = |target| export(&archive, &history, target);
        assert_eq!(export(Target::End).unwrap(), member.current_state());
        for _ in 0..45 {
            let index = rng.random_range(2..=last_index);
            assert_eq!(
                export(Target::Before(index + 1)).unwrap(),
                member.state_after(index),
                "seed {seed}"
            );
        }
        let parse_revision = |state: &str| state.split(' ').next().unwrap().parse::<i64>().unwrap();
        let last_state_by_revision: BTreeMap<_, _> = member
            .states
            .iter()
            .map(|state| (parse_revision(&state.1), state))
            .collect();
        assert!(last_state_by_revision.len() > 50, "the load writes");
        for (revision, state) in last_state_by_revision
            .iter()
            .step_by(last_state_by_revision.len() / 6)
        {
            assert_eq!(export(Target::Revision(*revision)).unwrap(), **state);
        }
        for out_of_range in [
            Target::Before(0),
            Target::Before(2),
            Target::Before(last_index + 2),
            Target::Revision(0),
            Target::Revision(9999),
        ] {
            assert_matches!(export(out_of_range), Err(BackupError::OutOfRange { .. }));
        }
        assert!(history.bases.len() >= 3);
        assert_eq!(archive.verify(&history).unwrap().uncompared.len(), 1);
    }
}

fn put(value: &'static str) -> Bytes {
    let put = request::put("k", value);
    Request::Put(put).encode(&RequestHeader {
        id: 1,
        ..Default::default()
    })
}

#[tokio::test]
async fn replay_fails_if_an_entry_gives_a_different_result_than_in_the_cluster() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    member.apply_and_log(EntryType::Normal, Bytes::new(), put("never applied"));
    member.stop().await;
    let error = export(&bucket.archive(), &bucket.newest_history(), Target::End)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("entry 3 from the backup gives a different result than it did in the cluster: the revision is \
         2 instead of 1")
            && error.ends_with("entry 2, which you can export with --before 3"),
        "{error}"
    );
}

#[tokio::test]
async fn verify_finds_a_member_whose_data_differs_from_its_log() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    member.apply_and_log(EntryType::Normal, put("damaged"), put("written"));
    member.force_next_base(&bucket).await;
    member.stop().await;
    let verify_result = bucket.archive().verify(&bucket.newest_history());
    assert!(matches!(
        verify_result,
        Err(BackupError::BaseMismatch { part: "keys", .. })
    ));
}
