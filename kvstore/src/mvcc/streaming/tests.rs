//! Compares streamed responses with complete responses. Batches and windows are tiny in unit tests, so a few keys fill
//! many of them.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};
use prost::Message;
use testkit::{internal, request};

use crate::{
    ApplyError, Deferred, Response, Store, StoreConfig, StreamedResponse,
    backend::{Backend, memory::MemoryBackend},
    mvcc::response_pins::IDLE_TIMEOUT,
    pb::etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, PutRequest,
        RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
};

/// Lease IDs whose encodings have different lengths.
const LEASES: [i64; 2] = [1, i64::MAX];

struct Member {
    store: Store,
    backend: Arc<dyn Backend>,
}

impl Member {
    fn open(backend: Arc<dyn Backend>) -> Member {
        let store = Store::open_on(StoreConfig::new("unused"), backend.clone()).unwrap();
        Member { store, backend }
    }

    fn with_history(history: &[Step]) -> Member {
        let mut member = Member::open(Arc::new(MemoryBackend::default()));
        for id in LEASES {
            let grant = internal!(lease_grant = LeaseGrantRequest { id, ttl: 100 });
            member.apply_entry(grant).unwrap();
        }
        for step in history {
            match step {
                Step::Write(request, times) => {
                    (0..*times).for_each(|_| drop(member.apply(request)))
                }
                Step::Flush => member.store.flush().unwrap(),
                Step::Restart => {
                    member.store.close().unwrap();
                    member = Member::open(member.backend);
                }
            }
        }
        member
    }

    fn apply(&mut self, request: &Request) -> Result<Response, ApplyError> {
        let mut entry = InternalRaftRequest::default();
        match request.clone() {
            Request::RequestRange(range) => entry.range = Some(range),
            Request::RequestPut(put) => entry.put = Some(put),
            Request::RequestDeleteRange(delete) => entry.delete_range = Some(delete),
            Request::RequestTxn(txn) => entry.txn = Some(txn),
        }
        self.apply_entry(entry)
    }

    fn apply_entry(&mut self, entry: InternalRaftRequest) -> Result<Response, ApplyError> {
        let index = self.store.applied().0 + 1;
        let data = InternalRaftRequest { id: index, ..entry }.encode_to_vec();
        let applied = self.store.apply(index, 1, &data.into()).unwrap();
        self.store.publish().unwrap();
        applied.outcome
    }

    /// Reads a streamed response in chunks of `chunk_size` bytes. Applies one of the `concurrent_writes` before each
    /// step, until none are left.
    fn read_streamed(
        &mut self,
        deferred: &Deferred,
        chunk_size: usize,
        concurrent_writes: &[Request],
    ) -> Vec<u8> {
        let mut concurrent_writes = concurrent_writes.iter().fuse();
        let mut interleave_write = |member: &mut Member| {
            if let Some(request) = concurrent_writes.next() {
                drop(member.apply(request));
                member.store.flush().unwrap();
            }
        };
        interleave_write(self);
        let mut response = self.store.reader().stream_response(deferred).unwrap();
        let length = response.bytes_left();
        let mut encoded = Vec::new();
        while response.bytes_left() > 0 {
            interleave_write(self);
            let before = encoded.len();
            if before.is_multiple_of(2) {
                response.read(chunk_size, &mut encoded).unwrap();
            } else if let Some(rows) = response.locate(chunk_size, &mut encoded).unwrap() {
                interleave_write(self);
                rows.copy_to(&mut encoded).unwrap();
            }
            assert!(encoded.len() > before);
        }
        assert_eq!(encoded.len() as u64, length);
        encoded
    }

    fn encode(
        &mut self,
        response: Response,
        chunk_size: usize,
        concurrent_writes: &[Request],
    ) -> Vec<u8> {
        match response {
            Response::Range(response) => response.encode_to_vec(),
            Response::Put(response) => response.encode_to_vec(),
            Response::DeleteRange(response) => response.encode_to_vec(),
            Response::Txn(response) => response.encode_to_vec(),
            Response::Deferred(deferred) => {
                self.read_streamed(&deferred, chunk_size, concurrent_writes)
            }
            other => panic!("{other:?}"),
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Applies a request the given number of times.
    Write(Request, usize),
    Flush,
    Restart,
}

fn key() -> impl Strategy<Value = Bytes> {
    (0..40_u8).prop_map(|number| format!("k{number}").into())
}

fn interval() -> impl Strategy<Value = (Bytes, Bytes)> {
    prop_oneof![
        3 => Just(("k".into(), "\0".into())),
        2 => (key(), key()),
        1 => (key(), Just(Bytes::new())),
    ]
}

/// Generates values, many of which share a long prefix. Two 70 kB values are enough to make apply defer a range read.
fn value() -> impl Strategy<Value = Bytes> {
    let prefix_len =
        prop_oneof![8 => Just(0), 8 => 0..20_usize, 8 => 125..130_usize, 1 => Just(70_000)];
    (prefix_len, vec(0..2_u8, 0..3))
        .prop_map(|(prefix_len, suffix)| [vec![1; prefix_len], suffix].concat().into())
}

fn put() -> impl Strategy<Value = Request> {
    let lease = prop::sample::select(vec![0, 0, LEASES[0], LEASES[1]]);
    (key(), value(), lease, any::<bool>()).prop_map(|(key, value, lease, prev_kv)| {
        Request::RequestPut(PutRequest {
            key,
            value,
            lease,
            prev_kv,
            ..Default::default()
        })
    })
}

fn delete(interval: impl Strategy<Value = (Bytes, Bytes)>) -> impl Strategy<Value = Request> {
    (interval, any::<bool>()).prop_map(|((key, range_end), prev_kv)| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv,
        })
    })
}

fn range() -> impl Strategy<Value = RangeRequest> {
    let usually_zero = |max: i64| prop_oneof![4 => Just(0), 1 => -1..max];
    let limit = prop_oneof![Just(0), -1..6_i64, 0..40_i64];
    // The highest sort order and the highest sort target are invalid.
    let order = (0..4, prop_oneof![Just(0), 0..6]);
    let flags = (any::<bool>(), prop::bool::weighted(0.05));
    let filters = [(); 4].map(|()| usually_zero(100));
    (interval(), limit, usually_zero(100), order, flags, filters).prop_map(
        |((key, range_end), limit, revision, order, flags, filters)| RangeRequest {
            key,
            range_end,
            limit,
            revision,
            sort_order: order.0,
            sort_target: order.1,
            serializable: false,
            keys_only: flags.0,
            count_only: flags.1,
            min_mod_revision: filters[0],
            max_mod_revision: filters[1],
            min_create_revision: filters[2],
            max_create_revision: filters[3],
        },
    )
}

fn txn(op: BoxedStrategy<Option<Request>>) -> impl Strategy<Value = TxnRequest> {
    let ops = || vec(op.clone().prop_map(|request| RequestOp { request }), 0..6);
    // The comparison succeeds if the key does not exist.
    let compare = key().prop_map(|key| Compare {
        key,
        ..Default::default()
    });
    (vec(compare, 0..2), ops(), ops()).prop_map(|(compare, success, failure)| TxnRequest {
        compare,
        success,
        failure,
    })
}

/// Generates any request, including transactions that modify the same key several times.
fn request() -> impl Strategy<Value = Request> {
    let range = range().prop_map(Request::RequestRange);
    let simple = prop_oneof![2 => put(), 1 => delete(interval()), 3 => range];
    simple.prop_recursive(3, 30, 6, |inner| {
        txn(prop::option::weighted(0.95, inner).boxed()).prop_map(Request::RequestTxn)
    })
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    let once = |request| Step::Write(request, 1);
    let small = put().prop_filter("large", |put| put.encoded_len() < 1000);
    let step = prop_oneof![
        40 => put().prop_map(once),
        // The index cannot derive the generation of a put that is followed by this many others.
        1 => small.prop_map(|put| Step::Write(put, 70)),
        4 => delete((key(), Just(Bytes::new()))).prop_map(once),
        4 => txn(put().prop_map(Some).boxed()).prop_map(Request::RequestTxn).prop_map(once),
        2 => Just(Step::Flush),
        1 => Just(Step::Restart),
    ];
    vec(step, 0..100)
}

fn chunk_size() -> impl Strategy<Value = usize> {
    prop_oneof![1..20_usize, 20..2000_usize, Just(1 << 20)]
}

fn concurrent_writes() -> impl Strategy<Value = Vec<Request>> {
    vec(prop_oneof![3 => put(), 1 => delete(interval())], 0..3)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn a_streamed_range_matches_the_complete_response(
        history in history(),
        reads in vec((range(), chunk_size(), concurrent_writes()), 20),
    ) {
        let mut member = Member::with_history(&history);
        let reader = member.store.reader();
        for (request, chunk_size, concurrent_writes) in &reads {
            let expected = reader.range(request);
            prop_assert!(reader.range_in_memory(request).is_none_or(|in_memory| in_memory == expected));
            let encoded = reader.defer_range(request).map(|deferred| member.read_streamed(&deferred, *chunk_size, concurrent_writes));
            prop_assert_eq!(encoded, expected.map(|expected| expected.encode_to_vec()), "{:?}", request);
        }
    }

    #[test]
    fn a_streamed_read_only_txn_matches_the_complete_response(
        history in history(),
        reads in vec((txn(range().prop_map(Request::RequestRange).prop_map(Some).boxed()), chunk_size(), concurrent_writes()), 5),
    ) {
        let mut member = Member::with_history(&history);
        let reader = member.store.reader();
        for (request, chunk_size, concurrent_writes) in &reads {
            let expected = reader.txn_read_only(request);
            prop_assert!(reader.txn_in_memory(request).is_none_or(|in_memory| in_memory == expected));
            let encoded = reader.defer_txn(request).map(|deferred| member.read_streamed(&deferred, *chunk_size, concurrent_writes));
            prop_assert_eq!(encoded, expected.map(|expected| expected.encode_to_vec()), "{:?}", request);
        }
    }

    #[test]
    fn an_entry_with_deferred_reads_has_the_same_response_and_effect(
        history in history(),
        is_awaited in any::<bool>(),
        entries in vec((request(), chunk_size(), concurrent_writes()), 8),
    ) {
        let mut immediate = Member::with_history(&history);
        let mut deferring = Member::with_history(&history);
        deferring.store.defer_reads(move |_| is_awaited);
        for (request, chunk_size, concurrent_writes) in &entries {
            let expected = immediate.apply(request).map(|response| immediate.encode(response, 0, &[]));
            let response = deferring.apply(request);
            for request in concurrent_writes {
                drop((immediate.apply(request), deferring.apply(request)));
            }
            let encoded = response.map(|response| deferring.encode(response, *chunk_size, &[]));
            prop_assert_eq!(encoded, expected, "{:?}", request);
        }
        prop_assert_eq!(deferring.store.reader().hash_kv(0), immediate.store.reader().hash_kv(0));
    }
}

#[test]
fn a_streamed_response_fails_with_compacted_once_compaction_stops_waiting() {
    let put = Request::RequestPut(request::put("k", ""));
    for sort_order in [0, 2] {
        let mut member = Member::with_history(&[Step::Write(put.clone(), 1)]);
        let reader = member.store.reader();
        let request = RangeRequest {
            sort_order,
            ..request::get("k")
        };
        let deferred = reader.defer_range(&request).unwrap();
        let mut response: StreamedResponse = reader.stream_response(&deferred).unwrap();
        member.apply(&put).unwrap();
        let try_raise_floor = |now| {
            let raise_floor =
                |view: &super::ReadView<'_>| Ok(view.index().raise_floor_at(3, now, true));
            deferred
                .pin
                .with_view(&Default::default(), raise_floor)
                .unwrap()
        };
        assert!(!try_raise_floor(Instant::now()));
        assert!(try_raise_floor(Instant::now() + 2 * IDLE_TIMEOUT));
        assert_eq!(
            response.read(100, &mut Vec::new()),
            Err(ApplyError::Compacted)
        );
    }
}
