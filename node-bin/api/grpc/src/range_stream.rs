//! The `RangeStream` RPC, added in etcd 3.7, which returns a range in several parts (etcd: etcdserver/v3_server.go,
//! `RangeStream`).
//!
//! Invariant: all parts are read at the revision of the first, and only one part is in memory at a time.

use bytes::Bytes;
use kvstore::{
    Operation, Reader,
    pb::etcdserverpb::{
        RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
};
use node_admission::in_flight::Kind;
use node_member_core::backend::ServerBackend;
use node_telemetry::traces::Streamed;
use prost::Message;
use tonic::Code;

use super::{
    check,
    error::{Result, ServerError},
    services::Rpc,
    stream::Responses,
};

/// Number of keys in the first part, before the size of the values is known.
const FIRST_PART_KEYS: i64 = 10;
/// Target size of a part in bytes.
const PART_BYTES: usize = 1 << 20;

impl<B: ServerBackend> Rpc<'_, B> {
    /// Reads keys and sends them in parts.
    pub async fn range_stream(
        &self,
        request: RangeRequest,
        responses: Responses<RangeStreamResponse>,
    ) -> Result<()> {
        check::range(&request)?;
        check_order(&request)?;
        let _span = self.start_step_span(&Streamed(&request));
        if !request.serializable {
            self.backend.wait_linearizable().await?;
        }
        let user = self.authorize_read(Operation::Range(&request)).await?;
        let mut parts = Parts::new(request);
        while let Some(part) = parts.next_request() {
            let read = move |reader: &Reader| {
                if part.count_only {
                    reader.range(&part)
                } else if part.keys_only {
                    reader.range_page(&part)
                } else {
                    // Cap the size, because the key count is estimated from the previous part, whose values may have
                    // been smaller.
                    reader.range_page_within(&part, 2 * PART_BYTES)
                }
            };
            let permit = self
                .client
                .account()
                .acquire(Kind::Response, PART_BYTES)
                .await?;
            let mut response = self.read_with_permit(read).await?;
            if let Some(rest) = parts.advance(&mut response) {
                let count = move |reader: &Reader| reader.range(&rest);
                let rest = self.read_with_permit(count).await?;
                response.count += rest.count;
            }
            self.confirm_read(&user)?;
            if response.header.is_some() {
                let revision = parts.revision;
                self.backend.fill(&mut response.header);
                if let Some(header) = &mut response.header {
                    header.revision = revision;
                }
            }
            let range_response = Some(response);
            responses
                .send(&RangeStreamResponse { range_response })
                .await?;
            // Release the memory permit, because the client port now charges the budget for this part. After the yield,
            // the client port polls this handler again once it has room for another part.
            drop(permit);
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Rejects sort orders and revision filters that cannot be streamed. Parts are always sent in key order.
fn check_order(request: &RangeRequest) -> Result<()> {
    // Without an order, any other target is sorted in ascending order.
    let is_key_order = request.sort_target == SortTarget::Key as i32
        && request.sort_order != SortOrder::Descend as i32;
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let unsupported = match (is_key_order, bounds == [0; 4]) {
        (true, true) => return Ok(()),
        (false, _) => "custom sort orders",
        (true, false) => "revision filters",
    };
    let message = format!("RangeStream does not support {unsupported}");
    Err(ServerError::Grpc(Code::Unimplemented, message))
}

/// Progress of a streamed range.
struct Parts {
    /// Request for the next part; `None` after the last.
    next: Option<RangeRequest>,
    /// Number of keys that may still be sent.
    remaining_keys: i64,
    sent_keys: i64,
    /// Revision of the store when the first part was read.
    revision: i64,
}

impl Parts {
    fn new(mut request: RangeRequest) -> Parts {
        let remaining_keys = if request.limit > 0 {
            request.limit
        } else {
            i64::MAX
        };
        request.limit = FIRST_PART_KEYS.min(remaining_keys);
        Parts {
            next: Some(request),
            remaining_keys,
            sent_keys: 0,
            revision: 0,
        }
    }

    fn next_request(&self) -> Option<RangeRequest> {
        self.next.clone()
    }

    /// Turns a response from the store into the next part. If this is the last part and the client's limit left some
    /// keys unsent, returns a request that counts those keys.
    fn advance(&mut self, response: &mut RangeResponse) -> Option<RangeRequest> {
        let request = self.next.take()?;
        if self.revision == 0 {
            self.revision = response.header.map_or(0, |header| header.revision);
        }
        if request.count_only {
            return None;
        }
        let key_count = response.kvs.len() as i64;
        self.sent_keys += key_count;
        self.remaining_keys -= key_count;
        let rest = response.kvs.last().filter(|_| response.more);
        let rest = rest.map(|last| RangeRequest {
            key: Bytes::from([&last.key, &[0][..]].concat()),
            revision: match request.revision {
                ..=0 => self.revision,
                revision => revision,
            },
            ..request.clone()
        });
        if let Some(rest) = rest.clone().filter(|_| self.remaining_keys > 0) {
            let next_limit = next_part_limit(request.limit, response.encoded_len());
            self.next = Some(RangeRequest {
                limit: next_limit.min(self.remaining_keys),
                ..rest
            });
            *response = RangeResponse {
                kvs: std::mem::take(&mut response.kvs),
                ..Default::default()
            };
            return None;
        }
        response.header = Some(ResponseHeader::default());
        response.count = self.sent_keys;
        rest.map(|rest| RangeRequest {
            limit: 0,
            count_only: true,
            ..rest
        })
    }
}

/// Chooses the number of keys for the next part, based on the previous part's key count and size in bytes.
fn next_part_limit(key_count: i64, bytes: usize) -> i64 {
    if bytes < PART_BYTES / 2 {
        key_count.saturating_mul(2)
    } else if bytes > PART_BYTES * 2 {
        (key_count / 2).max(1)
    } else {
        key_count
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kvstore::pb::mvccpb::KeyValue;

    use super::*;

    /// Simulates reading `key_count` keys from a store at revision 9. Returns the number of keys in each part, and the last
    /// part.
    fn read(key_count: usize, mut parts: Parts) -> (Vec<usize>, RangeResponse) {
        let names: Vec<Bytes> = (0..key_count).map(|i| format!("k{i:04}").into()).collect();
        let mut sizes = Vec::new();
        loop {
            let request = parts.next_request().unwrap();
            let rest = names.iter().filter(|name| **name >= request.key);
            let rest: Vec<&Bytes> = rest.collect();
            let kvs = rest.iter().take(request.limit as usize);
            let mut response = RangeResponse {
                header: Some(ResponseHeader {
                    revision: 9 + sizes.len() as i64,
                    ..Default::default()
                }),
                kvs: kvs
                    .map(|key| KeyValue {
                        key: (*key).clone(),
                        ..Default::default()
                    })
                    .collect(),
                more: rest.len() > request.limit as usize,
                count: 0,
            };
            if let Some(count_request) = parts.advance(&mut response) {
                assert!(
                    count_request.count_only
                        && count_request.revision == 9
                        && count_request.limit == 0
                );
                response.count += names
                    .iter()
                    .filter(|name| **name >= count_request.key)
                    .count() as i64;
            }
            sizes.push(response.kvs.len());
            if parts.next.is_none() {
                assert_eq!(parts.revision, 9, "that of the first part");
                return (sizes, response);
            }
            assert_eq!((response.header, response.count), (None, 0));
        }
    }

    fn range_request(limit: i64) -> RangeRequest {
        RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit,
            ..Default::default()
        }
    }

    #[test]
    fn range_stream_responses_double_in_size_and_the_last_has_the_total_count() {
        let (sizes, last) = read(100, Parts::new(range_request(0)));
        assert_eq!(sizes, [10, 20, 40, 30]);
        assert!(last.header.is_some() && last.count == 100 && !last.more);
        let (sizes, last) = read(100, Parts::new(range_request(25)));
        assert_eq!(sizes, [10, 15]);
        assert!(last.count == 100 && last.more);
        let (sizes, last) = read(0, Parts::new(range_request(5)));
        assert!(sizes == [0] && last.count == 0 && last.header.is_some());
    }

    #[test]
    fn a_negative_revision_is_pinned_like_the_current_one() {
        let request = RangeRequest {
            revision: -1,
            ..range_request(25)
        };
        // `read` checks that the last request is at the first part's revision.
        assert_eq!(read(100, Parts::new(request)).0, [10, 15]);
    }

    #[test]
    fn the_range_stream_key_limit_adapts_to_the_response_size() {
        assert_eq!(next_part_limit(100, PART_BYTES), 100);
        assert_eq!(next_part_limit(100, 10), 200);
        assert_eq!(next_part_limit(100, PART_BYTES * 3), 50);
        assert_eq!(next_part_limit(1, PART_BYTES * 3), 1);
    }

    #[test]
    fn custom_sort_orders_and_revision_filters_are_rejected() {
        assert!(check_order(&range_request(0)).is_ok());
        let sorted = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            ..range_request(0)
        };
        let filtered = RangeRequest {
            min_mod_revision: 1,
            ..range_request(0)
        };
        for unsupported in [sorted, filtered] {
            assert_matches!(
                check_order(&unsupported),
                Err(ServerError::Grpc(Code::Unimplemented, _))
            );
        }
    }
}
