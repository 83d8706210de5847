//! Generated `RangeStream` requests: a stream either equals the `Range` response or is rejected.

use futures_util::stream;
use kvstore::pb::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;
use tonic::{Code, Status};

use super::{Client, Server};

const WRITES: i64 = 200;

/// Joins the parts of a stream.
async fn read_stream(client: &Client, request: RangeRequest) -> Result<RangeResponse, Status> {
    let stream = client.open_stream("etcdserverpb.KV/RangeStream", stream::iter([request]));
    let mut parts = stream.await?;
    let mut joined = RangeResponse::default();
    while let Some(RangeStreamResponse { range_response }) = parts.message().await? {
        let mut part = range_response.unwrap();
        part.kvs.splice(..0, joined.kvs);
        joined = part;
    }
    Ok(joined)
}

fn random_key(rng: &mut SmallRng) -> String {
    format!("k{:02}", rng.random_range(0..100))
}

fn random_request(rng: &mut SmallRng) -> RangeRequest {
    let ends = [String::new(), "\0".into(), "l".into(), random_key(rng)];
    let range = request::range(random_key(rng), ends.choose(rng).unwrap());
    let mut sometimes = |one_in, values| {
        if rng.random_ratio(1, one_in) {
            rng.random_range(values)
        } else {
            0
        }
    };
    RangeRequest {
        limit: sometimes(2, -1..60_i64),
        revision: sometimes(2, -2..WRITES + 9),
        sort_order: sometimes(3, 1..3) as i32,
        sort_target: sometimes(3, 1..5) as i32,
        keys_only: sometimes(3, 1..2) == 1,
        count_only: sometimes(8, 1..2) == 1,
        min_mod_revision: sometimes(20, 1..WRITES),
        max_mod_revision: sometimes(20, 1..WRITES),
        min_create_revision: sometimes(20, 1..WRITES),
        max_create_revision: sometimes(20, 1..WRITES),
        ..range
    }
}

#[tokio::test]
async fn a_range_stream_equals_the_range_or_is_rejected() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let (server, client) = Server::with_client().await;
    for _ in 0..WRITES {
        client
            .put(&random_key(rng), &random_key(rng))
            .await
            .unwrap();
    }
    client.call(request::compaction(20)).await.unwrap();
    let mut long_streams = 0;
    for _ in 0..1000 {
        let request = random_request(rng);
        let expected = client
            .call(request.clone())
            .await
            .map_err(|status| status.code());
        match read_stream(&client, request.clone())
            .await
            .map_err(|status| status.code())
        {
            Err(Code::Unimplemented) => {}
            streamed => {
                assert_eq!(streamed, expected, "{request:?}");
                long_streams += usize::from(streamed.is_ok_and(|response| response.kvs.len() > 10));
            }
        }
    }
    assert!(long_streams > 50, "{long_streams}");
    server.stop().await;
}
