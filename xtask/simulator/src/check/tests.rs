//! Each test spoils a true history in a few ways, and names the rule that must find it.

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
use node_bin::grpc::error::ServerError;
use testkit::request;

use super::*;
use crate::{
    history::{Applied, Call, Entry, Harm, Hold, Leadership, Survivor, Watch},
    plan::{Connections, Fault},
};

const LEASE: i64 = 7;

fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

/// The put that makes this revision.
fn put(revision: i64) -> PutRequest {
    request::put("key", revision.to_string())
}

/// The key at this revision.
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
    fn apply(&mut self, at: u64, request: Request) {
        let data = request.encode(&request::header(1));
        let entry = Entry {
            term: 1,
            changes_members: false,
            data,
        };
        let index = self.applied.len() as u64 + 1;
        self.applied.push(Applied {
            at: s(at),
            member: 0,
            index,
            entry,
        });
    }

    fn call<M: Method>(&mut self, at: u64, request: M, answer: Result<M::Response, ServerError>) {
        self.add(Call {
            member: 0,
            sent: s(at),
            ended: s(at),
            request,
            answer,
        });
    }

    fn acknowledge(&mut self, at: u64, request: PutRequest, revision: i64) {
        self.call(
            at,
            request,
            Ok(PutResponse {
                header: header(revision),
                prev_kv: None,
            }),
        );
    }

    fn read(&mut self, at: u64, serializable: bool, revision: i64, found: KeyValue) {
        let request = RangeRequest {
            serializable,
            ..request::get("key")
        };
        let response = RangeResponse {
            header: header(revision),
            kvs: vec![found],
            count: 1,
            more: false,
        };
        self.call(at, request, Ok(response));
    }

    /// A watcher gets these events, and then one more response.
    fn watch(&mut self, prev_kv: bool, revisions: &[i64], last: WatchResponse) {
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
            time: s(9)..s(9),
            request,
            responses: vec![(s(9), events), (s(9), last)],
        });
    }

    fn compact(&mut self, revision: i64) {
        self.apply(8, Request::Compaction(request::compaction(revision)));
    }

    fn renew(&mut self, at: u64, ttl: i64) {
        let response = LeaseKeepAliveResponse {
            header: None,
            id: LEASE,
            ttl,
        };
        self.call(at, LeaseKeepAliveRequest { id: LEASE }, Ok(response));
    }

    fn hold(&mut self, lease: i64, from: u64, to: u64) {
        self.holds.push(Hold {
            name: "lock".into(),
            lease,
            time: s(from)..s(to),
        });
    }

    fn hash(&mut self, hash: u32) {
        let response = HashKvResponse {
            header: None,
            hash,
            compact_revision: -1,
            hash_revision: 4,
        };
        self.call(9, HashKvRequest { revision: 4 }, Ok(response));
    }

    fn fault(&mut self, fault: Fault, members: &[usize], from: u64, to: u64) {
        let harm = Harm::new(fault, members.into());
        self.faults.push((s(from)..s(to), harm));
    }

    fn survive(&mut self, serves: Result<(), ServerError>, memory_bytes: usize) {
        self.survivors.push(Survivor {
            member: 0,
            serves,
            memory_bytes,
        });
    }
}

/// Revisions 2 to 4 are put at seconds 2 to 4, and 3 is acknowledged. A lease of 5 s lives from second 5 to 12.
fn history() -> History {
    let mut history = History::default();
    (2..=4).for_each(|revision| history.apply(revision as u64, Request::Put(put(revision))));
    history.acknowledge(3, put(3), 3);
    history.apply(
        5,
        Request::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 5 }),
    );
    history.apply(12, Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE }));
    history.leaders.push(Leadership {
        at: s(1),
        member: 0,
        term: 1,
    });
    history.end = s(60);
    history
}

fn rule(change: impl FnOnce(&mut History)) -> Option<&'static str> {
    let mut history = history();
    change(&mut history);
    check(&history).err().map(|violation| violation.rule)
}

#[track_caller]
fn accepts(change: impl FnOnce(&mut History)) {
    assert_eq!(rule(change), None);
}

#[track_caller]
fn rejects(words: &str, change: impl FnOnce(&mut History)) {
    let rule = rule(change);
    assert!(rule.is_some_and(|rule| rule.contains(words)), "{rule:?}");
}

#[test]
fn members_agree() {
    let again = |index| Applied {
        member: 1,
        index,
        ..history().applied.remove(0)
    };
    accepts(|h| h.applied.push(again(1)));
    rejects("two entries", |h| h.applied.push(again(2)));
    rejects("skipped", |h| h.applied.push(again(9)));
}

#[test]
fn a_term_has_one_leader() {
    let at = |time, member| Leadership {
        at: s(time),
        member,
        term: 1,
    };
    rejects("two leaders", |h| h.leaders.push(at(3, 1)));
    accepts(|h| h.leaders.push(at(3, 0)));
    accepts(|h| h.followers.push(at(2, 1)));
    rejects("begins twice", |h| {
        h.followers.push(at(2, 1));
        h.leaders.push(at(3, 0));
    });
}

#[test]
fn an_election_while_a_follower_is_firewalled_requires_a_leadership_transfer() {
    let election_with = |transfer: Option<(Duration, usize)>| {
        move |h: &mut History| {
            h.settings.members = 3;
            h.fault(Fault::Reject(Connections::Both), &[2], 20, 30);
            h.leaders.push(Leadership {
                at: s(22),
                member: 1,
                term: 2,
            });
            h.snapshot_transfers.extend(transfer);
        }
    };
    accepts(election_with(Some((s(22), 0))));
    for unrelated in [None, Some((s(22), 1)), Some((s(10), 0)), Some((s(28), 0))] {
        rejects("deposed", election_with(unrelated));
    }
}

#[test]
fn a_write_is_applied_as_its_answer_says() {
    accepts(|h| h.call(4, put(4), Err(ServerError::Timeout)));
    accepts(|h| h.call(5, put(5), Err(ServerError::Timeout)));
    rejects("is lost", |h| h.acknowledge(5, put(5), 5));
    rejects("write is wrong", |h| h.acknowledge(4, put(4), 5));
    rejects("twice", |h| h.apply(20, Request::Put(put(3))));
    rejects("refused", |h| {
        h.call(4, put(4), Err(ServerError::TooManyRequests))
    });
    let compaction = request::compaction(3);
    rejects("is lost", |h| h.call(9, compaction, Ok(Default::default())));
}

#[test]
fn a_read_equals_the_model() {
    accepts(|h| h.read(5, false, 4, kv(4)));
    rejects("read is wrong", |h| h.read(5, false, 4, kv(3)));
    rejects("read is wrong", |h| h.read(5, false, 5, kv(4)));
    let old = || RangeRequest {
        revision: 2,
        ..Default::default()
    };
    rejects("read is wrong", |h| {
        h.call(9, old(), Err(ApplyError::Compacted.into()))
    });
    rejects("read is wrong", |h| {
        h.call(9, old(), Err(ApplyError::FutureRevision.into()))
    });
    accepts(|h| {
        h.compact(3);
        h.call(9, old(), Err(ApplyError::Compacted.into()));
    });
}

#[test]
fn only_serializable_reads_may_be_old() {
    accepts(|h| h.read(5, true, 2, kv(2)));
    accepts(|h| h.read(3, false, 2, kv(2)));
    rejects("real time", |h| h.read(5, false, 2, kv(2)));
    rejects("real time", |h| h.acknowledge(5, put(2), 2));
}

#[test]
fn a_watcher_gets_each_event_once() {
    let progress = |revision| WatchResponse {
        header: header(revision),
        ..Default::default()
    };
    accepts(|h| h.watch(false, &[2, 3], progress(3)));
    for revisions in [&[2, 4][..], &[3], &[2, 2], &[3, 2], &[2, 3, 4, 5]] {
        rejects("an event is", |h| h.watch(false, revisions, progress(0)));
    }
    rejects("an event is", |h| h.watch(true, &[2, 3], progress(3)));
    rejects("runs ahead", |h| h.watch(false, &[2, 3], progress(4)));
    let compacted = || WatchResponse {
        canceled: true,
        compact_revision: 4,
        ..Default::default()
    };
    rejects("cancelled", |h| h.watch(false, &[2], compacted()));
    accepts(|h| {
        h.compact(4);
        h.watch(false, &[2], compacted());
    });
}

#[test]
fn a_lease_lives_for_its_time() {
    accepts(|h| h.renew(7, 5));
    accepts(|h| h.renew(13, 0));
    rejects("before its time", |h| h.renew(8, 5));
    accepts(|h| {
        h.renew(8, 5);
        h.call(
            9,
            LeaseRevokeRequest { id: LEASE },
            Err(ServerError::Timeout),
        );
    });
    rejects("denies", |h| h.renew(8, 0));
    rejects("not in the log", |h| h.renew(1, 5));
    rejects("does not expire", |h| drop(h.applied.pop()));
    accepts(|h| {
        h.applied.pop();
        h.fault(Fault::Kill, &[0], 9, 50);
    });
    let loses_elections = |h: &mut History| {
        h.applied.pop();
        h.unrest.extend((9..=50).map(|at| (s(at), 0)));
    };
    rejects("does not expire", loses_elections);
    accepts(|h| {
        h.settings.flags.push("--pre-vote=false".into());
        loses_elections(h);
    });
}

#[test]
fn a_lock_has_one_holder() {
    let second_from = |time| {
        move |h: &mut History| {
            h.hold(LEASE, 6, 20);
            h.hold(8, time, 30);
        }
    };
    accepts(second_from(13));
    rejects("two holders", second_from(11));
}

#[test]
fn hashes_equal_that_of_a_new_store() {
    let store = hashes::replay(&Vec::from_iter(&history().applied)).unwrap();
    let right = store.reader().hash_kv(4).unwrap().0.hash;
    accepts(|h| h.hash(right));
    rejects("from its log", |h| h.hash(!right));
    rejects("two members", |h| {
        h.hash(right);
        h.hash(!right);
    });
}

#[test]
fn members_stay_alive_and_small() {
    accepts(|h| h.survive(Ok(()), 1 << 20));
    rejects("does not serve", |h| {
        h.survive(Err(ServerError::Timeout), 0)
    });
    rejects("panics", |h| {
        h.troubles.push((s(1), "panics", String::new()))
    });
    rejects("memory", |h| h.survive(Ok(()), 20 << 20));
    accepts(|h| {
        h.apply(
            20,
            Request::Put(PutRequest {
                value: Bytes::from(vec![0; 4 << 20]),
                ..put(5)
            }),
        );
        h.survive(Ok(()), 20 << 20);
    });
}
