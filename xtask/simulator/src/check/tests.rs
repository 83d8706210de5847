//! Each test corrupts a valid history in a few ways, and names the rule that must detect it.

mod admin;
mod service;

use bytes::Bytes;
use kvstore::{
    ApplyError, Request,
    methods::Method,
    pb::{
        etcdserverpb::*,
        mvccpb::{Event, KeyValue},
    },
};
use node_api::grpc::error::ServerError;
use testkit::request;

use super::*;
use crate::{
    history::{Applied, Entry, InjectedFault, Leadership, LockHold, Rpc, Survivor, Watch},
    plan::{Connections, Fault},
};

const LEASE: i64 = 7;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

/// The put that creates this revision.
fn put(revision: i64) -> PutRequest {
    request::put("key", revision.to_string())
}

/// The key-value pair at this revision.
fn kv(revision: i64) -> KeyValue {
    let PutRequest { key, value, .. } = put(revision);
    KeyValue {
        key,
        value,
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        lease: 0,
    }
}

impl History {
    fn record_apply(&mut self, at: u64, request: Request) {
        let data = request.encode(&request::header(1));
        let entry = Entry {
            term: 1,
            changes_members: false,
            data,
        };
        let index = self.applied.len() as u64 + 1;
        self.applied.push(Applied {
            at: secs(at),
            member: 0,
            index,
            entry,
        });
    }

    fn record_rpc<M: Method>(
        &mut self,
        at: u64,
        request: M,
        response: Result<M::Response, ServerError>,
    ) {
        self.add_rpc(Rpc {
            member: 0,
            sent_at: secs(at),
            finished_at: secs(at),
            request,
            response,
        });
    }

    fn acknowledge(&mut self, at: u64, request: PutRequest, revision: i64) {
        self.record_rpc(
            at,
            request,
            Ok(PutResponse {
                header: header(revision),
                prev_kv: None,
            }),
        );
    }

    fn read(&mut self, at: u64, serializable: bool, revision: i64, stored_kv: KeyValue) {
        let request = RangeRequest {
            serializable,
            ..request::get("key")
        };
        let response = RangeResponse {
            header: header(revision),
            kvs: vec![stored_kv],
            count: 1,
            more: false,
        };
        self.record_rpc(at, request, Ok(response));
    }

    /// Records a watcher that receives these events, and then one more response.
    fn watch(&mut self, prev_kv: bool, revisions: &[i64], last_response: WatchResponse) {
        let event = |revision: &i64| Event {
            kv: Some(kv(*revision)),
            ..Default::default()
        };
        let events = WatchResponse {
            events: revisions.iter().map(event).collect(),
            ..Default::default()
        };
        let request = WatchCreateRequest {
            prev_kv,
            ..request::watch("key", "", 1)
        };
        self.watches.push(Watch {
            member: 0,
            time: secs(9)..secs(9),
            request,
            responses: vec![(secs(9), events), (secs(9), last_response)],
        });
    }

    fn compact(&mut self, revision: i64) {
        self.record_apply(8, Request::Compaction(request::compaction(revision)));
    }

    fn renew(&mut self, at: u64, ttl: i64) {
        let response = LeaseKeepAliveResponse {
            header: None,
            id: LEASE,
            ttl,
        };
        self.record_rpc(at, LeaseKeepAliveRequest { id: LEASE }, Ok(response));
    }

    fn hold_lock(&mut self, lease: i64, from: u64, to: u64) {
        self.lock_holds.push(LockHold {
            name: "lock".into(),
            lease,
            time: secs(from)..secs(to),
        });
    }

    fn record_hash(&mut self, hash: u32) {
        let response = HashKvResponse {
            header: None,
            hash,
            compact_revision: -1,
            hash_revision: 4,
        };
        self.record_rpc(9, HashKvRequest { revision: 4 }, Ok(response));
    }

    fn add_fault(&mut self, fault: Fault, members: &[usize], from: u64, to: u64) {
        let injection = InjectedFault::new(fault, members.into());
        self.faults.push((secs(from)..secs(to), injection));
    }

    fn add_survivor(&mut self, serve_result: Result<(), ServerError>, memory_bytes: usize) {
        self.survivors.push(Survivor {
            member: 0,
            health: serve_result,
            memory_bytes,
        });
    }
}

/// Revisions 2 to 4 are put at seconds 2 to 4, and revision 3 is acknowledged. A lease with a 5 s TTL exists from
/// second 5 to 12.
fn valid_history() -> History {
    let mut history = History::default();
    (2..=4).for_each(|revision| history.record_apply(revision as u64, Request::Put(put(revision))));
    history.acknowledge(3, put(3), 3);
    history.record_apply(
        5,
        Request::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 5 }),
    );
    history.record_apply(12, Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE }));
    history.leaders.push(Leadership {
        at: secs(1),
        member: 0,
        term: 1,
    });
    history.end = secs(60);
    history
}

fn violated_rule(change: impl FnOnce(&mut History)) -> Option<&'static str> {
    let mut history = valid_history();
    change(&mut history);
    check(&history).err().map(|violation| violation.rule)
}

#[track_caller]
fn assert_accepted(change: impl FnOnce(&mut History)) {
    assert_eq!(violated_rule(change), None);
}

#[track_caller]
fn assert_violation(expected: &str, change: impl FnOnce(&mut History)) {
    let rule = violated_rule(change);
    assert!(rule.is_some_and(|rule| rule.contains(expected)), "{rule:?}");
}

#[test]
fn members_must_apply_the_same_entry_at_each_index() {
    let reapplied = |index| Applied {
        member: 1,
        index,
        ..valid_history().applied.remove(0)
    };
    assert_accepted(|history| history.applied.push(reapplied(1)));
    assert_violation("two entries", |history| history.applied.push(reapplied(2)));
    assert_violation("skipped", |history| history.applied.push(reapplied(9)));
}

#[test]
fn a_term_has_one_leader() {
    let leadership = |time, member| Leadership {
        at: secs(time),
        member,
        term: 1,
    };
    assert_violation("two leaders", |history| {
        history.leaders.push(leadership(3, 1))
    });
    assert_accepted(|history| history.leaders.push(leadership(3, 0)));
    assert_accepted(|history| history.followers.push(leadership(2, 1)));
    assert_violation("begins twice", |history| {
        history.followers.push(leadership(2, 1));
        history.leaders.push(leadership(3, 0));
    });
}

#[test]
fn an_election_while_a_follower_is_firewalled_requires_a_leadership_transfer() {
    let election_with = |transfer: Option<(Duration, usize)>| {
        move |history: &mut History| {
            history.settings.members = 3;
            history.add_fault(Fault::Reject(Connections::Both), &[2], 20, 30);
            history.leaders.push(Leadership {
                at: secs(22),
                member: 1,
                term: 2,
            });
            history.snapshot_transfers.extend(transfer);
        }
    };
    assert_accepted(election_with(Some((secs(22), 0))));
    for unrelated_transfer in [
        None,
        Some((secs(22), 1)),
        Some((secs(10), 0)),
        Some((secs(28), 0)),
    ] {
        assert_violation("deposed", election_with(unrelated_transfer));
    }
}

#[test]
fn a_write_must_be_applied_consistently_with_its_response() {
    assert_accepted(|history| history.record_rpc(4, put(4), Err(ServerError::Timeout)));
    assert_accepted(|history| history.record_rpc(5, put(5), Err(ServerError::Timeout)));
    assert_violation("is lost", |history| history.acknowledge(5, put(5), 5));
    assert_violation("write is wrong", |history| {
        history.acknowledge(4, put(4), 5)
    });
    assert_violation("twice", |history| {
        history.record_apply(20, Request::Put(put(3)))
    });
    assert_violation("refused", |history| {
        history.record_rpc(4, put(4), Err(ServerError::TooManyRequests))
    });
    let compaction = request::compaction(3);
    assert_violation("is lost", |history| {
        history.record_rpc(9, compaction, Ok(Default::default()))
    });
}

#[test]
fn a_read_must_match_the_model() {
    assert_accepted(|history| history.read(5, false, 4, kv(4)));
    assert_violation("read is wrong", |history| history.read(5, false, 4, kv(3)));
    assert_violation("read is wrong", |history| history.read(5, false, 5, kv(4)));
    let old_read = || RangeRequest {
        revision: 2,
        ..Default::default()
    };
    assert_violation("read is wrong", |history| {
        history.record_rpc(9, old_read(), Err(ApplyError::Compacted.into()))
    });
    assert_violation("read is wrong", |history| {
        history.record_rpc(9, old_read(), Err(ApplyError::FutureRevision.into()))
    });
    assert_accepted(|history| {
        history.compact(3);
        history.record_rpc(9, old_read(), Err(ApplyError::Compacted.into()));
    });
}

#[test]
fn only_serializable_reads_may_be_stale() {
    assert_accepted(|history| history.read(5, true, 2, kv(2)));
    assert_accepted(|history| history.read(3, false, 2, kv(2)));
    assert_violation("real time", |history| history.read(5, false, 2, kv(2)));
    assert_violation("real time", |history| history.acknowledge(5, put(2), 2));
}

#[test]
fn a_watcher_gets_each_event_once() {
    let progress = |revision| WatchResponse {
        header: header(revision),
        ..Default::default()
    };
    assert_accepted(|history| history.watch(false, &[2, 3], progress(3)));
    for revisions in [&[2, 4][..], &[3], &[2, 2], &[3, 2], &[2, 3, 4, 5]] {
        assert_violation("an event is", |history| {
            history.watch(false, revisions, progress(0))
        });
    }
    assert_violation("an event is", |history| {
        history.watch(true, &[2, 3], progress(3))
    });
    assert_violation("runs ahead", |history| {
        history.watch(false, &[2, 3], progress(4))
    });
    let compacted_response = || WatchResponse {
        canceled: true,
        compact_revision: 4,
        ..Default::default()
    };
    assert_violation("cancelled", |history| {
        history.watch(false, &[2], compacted_response())
    });
    assert_accepted(|history| {
        history.compact(4);
        history.watch(false, &[2], compacted_response());
    });
}

#[test]
fn a_lease_must_last_for_its_ttl_and_then_expire() {
    assert_accepted(|history| history.renew(7, 5));
    assert_accepted(|history| history.renew(13, 0));
    assert_violation("before its time", |history| history.renew(8, 5));
    assert_accepted(|history| {
        history.renew(8, 5);
        history.record_rpc(
            9,
            LeaseRevokeRequest { id: LEASE },
            Err(ServerError::Timeout),
        );
    });
    assert_violation("denies", |history| history.renew(8, 0));
    assert_violation("not in the log", |history| history.renew(1, 5));
    assert_violation("does not expire", |history| drop(history.applied.pop()));
    assert_accepted(|history| {
        history.applied.pop();
        history.add_fault(Fault::Kill, &[0], 9, 50);
    });
    let loses_elections = |history: &mut History| {
        history.applied.pop();
        history
            .election_events
            .extend((9..=50).map(|at| (secs(at), 0)));
    };
    assert_violation("does not expire", loses_elections);
    assert_accepted(|history| {
        history.settings.flags.push("--pre-vote=false".into());
        loses_elections(history);
    });
}

#[test]
fn a_lock_has_one_holder() {
    let second_holder_from = |time| {
        move |history: &mut History| {
            history.hold_lock(LEASE, 6, 20);
            history.hold_lock(8, time, 30);
        }
    };
    assert_accepted(second_holder_from(13));
    assert_violation("two holders", second_holder_from(11));
}

#[test]
fn kv_hashes_must_match_a_store_replayed_from_the_log() {
    let store = hashes::replay(&Vec::from_iter(&valid_history().applied)).unwrap();
    let expected = store.reader().hash_kv(4).unwrap().0.hash;
    assert_accepted(|history| history.record_hash(expected));
    assert_violation("from its log", |history| history.record_hash(!expected));
    assert_violation("two members", |history| {
        history.record_hash(expected);
        history.record_hash(!expected);
    });
}

#[test]
fn members_must_stay_alive_and_within_the_memory_bound() {
    assert_accepted(|history| history.add_survivor(Ok(()), 1 << 20));
    assert_violation("does not serve", |history| {
        history.add_survivor(Err(ServerError::Timeout), 0)
    });
    assert_violation("panics", |history| {
        history.violations.push((secs(1), "panics", String::new()))
    });
    assert_violation("memory", |history| history.add_survivor(Ok(()), 20 << 20));
    assert_accepted(|history| {
        history.record_apply(
            20,
            Request::Put(PutRequest {
                value: Bytes::from(vec![0; 4 << 20]),
                ..put(5)
            }),
        );
        history.add_survivor(Ok(()), 20 << 20);
    });
}
