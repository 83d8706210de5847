//! Tests of large responses, and of reads that need the disk.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use h2::RecvStream;
use kvstore::pb::etcdserverpb::{
    DeleteRangeResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
    range_request::SortOrder, request_op::Request,
};
use node_admission::in_flight::{CHUNK_BYTES, InFlightOptions, Kind};
use node_api::grpc::frames;
use node_member_core::backend::ServerBackend;
use prost::Message;
use testkit::{
    internal,
    request::{self, txn},
};
use tokio::task::JoinSet;
use tonic::Code;

use super::{Server, budget::RawClient, rejection, server_options, service_options, until};

const KEYS: usize = 400;
const VALUE_BYTES: usize = 10_000;
const NEVER: Duration = Duration::from_secs(3600);
const RANGE: &str = "etcdserverpb.KV/Range";

impl Server {
    pub(super) fn fill(&self, keys: usize, letter: &str) {
        for key in 0..keys {
            let put =
                internal!(put = request::put(format!("k{key:04}"), letter.repeat(VALUE_BYTES)));
            self.member.apply(put).unwrap();
        }
        self.member.flush();
    }

    /// Returns the response that the store builds without streaming.
    fn full_response(&self, request: &RangeRequest) -> RangeResponse {
        let mut response = self.member.reader().range(request).unwrap();
        self.member.fill(&mut response.header);
        response
    }

    /// Starts a range request on a new connection, and reads only the response headers.
    async fn start_unread_range(&self, request: &RangeRequest) -> RecvStream {
        let mut client = RawClient::connect(self).await;
        let (response, mut stream) = client.open(&format!("/{RANGE}"), frames::encode(request));
        stream.send_data(Default::default(), true).unwrap();
        response.await.unwrap().into_body()
    }
}

fn all_keys() -> RangeRequest {
    request::range("k", "l")
}

async fn read_to_end(mut body: RecvStream) -> Vec<u8> {
    let mut received = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        received.extend(data);
    }
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    received
}

#[tokio::test]
async fn a_range_is_streamed_with_backpressure_from_a_single_revision() {
    let server = Server::start().await;
    server.fill(KEYS, "v");
    let expected = frames::encode(&server.full_response(&all_keys()));
    let before = server.member.disk.bytes_read();
    let body = server.start_unread_range(&all_keys()).await;
    until(|| server.member.disk.bytes_read() > before).await;
    let client = server.client().await;
    client.get("other").await.unwrap();
    assert!(server.member.disk.bytes_read() - before < 2 * CHUNK_BYTES);
    server.fill(KEYS + 1, "w");
    assert!(read_to_end(body).await == expected);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn under_memory_pressure_stalled_clients_hold_small_chunks_and_finish_later() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    server.fill(KEYS, "v");
    let expected = frames::encode(&server.full_response(&all_keys()));
    let before = server.member.disk.bytes_read();
    let _reserved = server.reserve_most_of_budget();
    let mut bodies = Vec::new();
    for _ in 0..20 {
        bodies.push(server.start_unread_range(&all_keys()).await);
    }
    // Each client accepts only its window of 64 KiB.
    until(|| server.member.disk.bytes_read() - before > 20 << 16).await;
    server.client().await.get("k0001").await.unwrap();
    assert!(server.member.disk.bytes_read() - before < 20 * CHUNK_BYTES);
    for received in JoinSet::from_iter(bodies.into_iter().map(read_to_end))
        .join_all()
        .await
    {
        assert!(received == expected);
    }
    server.stop_when_drained().await;
}

#[tokio::test]
async fn scattered_rows_are_read_ahead_only_with_memory_to_spare() {
    const KEYS: usize = 12_000;
    for has_memory in [true, false] {
        let server = if has_memory {
            Server::start().await
        } else {
            Server::with_small_budget(NEVER, NEVER).await
        };
        for key in (0..KEYS).map(|index| index * 7919 % KEYS) {
            let put = internal!(put = request::put(format!("k{key:05}"), "v".repeat(300)));
            server.member.apply(put).unwrap();
        }
        server.member.flush();
        let expected = frames::encode(&server.full_response(&all_keys()));
        let _reserved = (!has_memory).then(|| server.reserve_most_of_budget());
        let before = server.member.disk.bytes_read();
        assert!(read_to_end(server.start_unread_range(&all_keys()).await).await == expected);
        let bytes_read = server.member.disk.bytes_read() - before;
        assert_eq!(bytes_read < 4 * expected.len(), has_memory, "{bytes_read}");
        server.stop_when_drained().await;
    }
}

#[tokio::test]
async fn a_sorted_range_waits_for_memory_while_an_unsorted_one_proceeds() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    server.fill(3 * KEYS, "v");
    let sorted_request = RangeRequest {
        sort_order: SortOrder::Descend as i32,
        ..all_keys()
    };
    let reserved = server.exhaust_budget(Kind::Retained);
    let client = server.client().await;
    let request = sorted_request.clone();
    let rpc = tokio::spawn(async move { client.call(request).await });
    until(|| server.in_flight("waiting", "whole") == 1).await;
    let unsorted_response = server.client().await.call(all_keys()).await.unwrap();
    assert_eq!(unsorted_response.kvs.len(), 3 * KEYS);
    drop(reserved);
    let response: RangeResponse = rpc.await.unwrap().unwrap();
    assert!(response == server.full_response(&sorted_request));
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_txn_with_an_oversized_response_fails_without_reading_but_applies_its_writes() {
    let mut options = service_options();
    options.txn_ops_max = 1000;
    let budget = InFlightOptions::default();
    let server = Server::with_budget("simple", options, server_options(), budget).await;
    server.fill(KEYS, "v");
    let client = server.client().await;
    let reads = vec![Request::RequestRange(all_keys()); 600];
    let put = Request::RequestPut(request::put("written", "yes"));
    for request in [txn(reads.clone()), txn(reads.into_iter().chain([put]))] {
        let before = server.member.disk.bytes_read();
        let (code, message) = rejection(client.call(request).await);
        assert!(server.member.disk.bytes_read() - before < 1 << 20);
        assert_eq!(code, Code::ResourceExhausted);
        let length = message.strip_prefix("grpc: trying to send message larger than max (");
        let length = length.and_then(|rest| rest.strip_suffix(" vs. 2147483647)"));
        let bytes_per_range = length.unwrap().parse::<usize>().unwrap() / 600;
        assert!(bytes_per_range.abs_diff(server.full_response(&all_keys()).encoded_len()) < 100);
    }
    assert_eq!(client.get("written").await.unwrap().kvs[0].value, "yes");
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_large_delete_returns_its_previous_records() {
    let server = Server::start().await;
    server.fill(KEYS, "v");
    let before = server.full_response(&all_keys());
    let delete = request::with_prev_kv(request::delete("k", "l"));
    let client = server.client().await;
    let delete_result = client.call(delete).await;
    let expected = DeleteRangeResponse {
        header: server.full_response(&all_keys()).header,
        deleted: KEYS as i64,
        prev_kvs: before.kvs,
    };
    assert!(delete_result.is_ok_and(|response| response == expected));
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_delete_whose_prev_kvs_cannot_be_read_reports_that_it_was_applied() {
    let server = Server::with_small_budget(Duration::from_millis(50), Duration::ZERO).await;
    server.fill(KEYS, "v");
    let read_permits = server.exhaust_budget(Kind::Read);
    let delete = request::with_prev_kv(request::delete("k", "l"));
    let client = server.client().await;
    let delete_result = client.call(delete).await;
    let (code, message) = rejection::<DeleteRangeResponse>(delete_result);
    assert!(
        code == Code::Unknown && message.contains("was applied"),
        "{message}"
    );
    drop(read_permits);
    server.stop_when_drained().await;
}

/// The server and its clients share the test's only thread, so a disk read on that thread would block all of them.
#[tokio::test]
async fn a_hanging_disk_blocks_only_the_reads_that_need_it() {
    let server = Server::start().await;
    server.fill(10, "v");
    let revision = server.member.reader().revision();
    // The cache keeps only the newest rows.
    server.fill(10, "w");
    let client = server.client().await;
    let before = server.member.disk.bytes_read();
    server.member.disk.set_hanging(true);
    let mut cache_misses = JoinSet::new();
    for number in 0..200 {
        let client = client.clone();
        let key = format!("k{:04}", number % 10);
        let old_read = request::get_at(&key, revision);
        cache_misses.spawn(async move {
            let length = match number % 2 {
                0 => (client.call(old_read).await).map(|range| range.encoded_len()),
                _ => (client.call(txn([Request::RequestRange(old_read)])).await)
                    .map(|txn| txn.encoded_len()),
            };
            assert!(length.unwrap() > VALUE_BYTES);
        });
    }
    until(|| server.member.reads.load(SeqCst) == 200).await;
    until(|| server.member.disk.bytes_read() > before).await;
    assert_eq!(client.get("k0001").await.unwrap().kvs[0].value[0], b'w');
    let cached_range = client.call(all_keys()).await.unwrap();
    assert_eq!(cached_range.kvs.len(), 10);
    let status = client.call(StatusRequest {});
    let _: StatusResponse = status.await.unwrap();
    assert!(cache_misses.try_join_next().is_none());
    server.member.disk.set_hanging(false);
    cache_misses.join_all().await;
    server.stop_when_drained().await;
}
