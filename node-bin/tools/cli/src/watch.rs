//! Distinguishes an oversized revision from a compaction. A member cancels a watch with the same response for both.

use kvstore::pb::etcdserverpb::{RangeRequest, WatchResponse};
use node_client::{Client, Error};

/// Returns the revision at which `response` cancels a watch because its events do not fit in the member's memory, or
/// `None` if it has another cause. The client must be allowed to read `key`.
pub async fn oversized_revision(
    client: &Client,
    key: &[u8],
    response: &WatchResponse,
) -> Result<Option<i64>, Error> {
    let revision = response.compact_revision - 1;
    if revision < 2 {
        return Ok(None);
    }
    // After a real compaction, earlier revisions cannot be read.
    let earlier = RangeRequest {
        key: key.to_vec().into(),
        revision: revision - 1,
        count_only: true,
        ..RangeRequest::default()
    };
    match client.call(earlier).await {
        Ok(_) => Ok(Some(revision)),
        Err(error) if error.is_compacted() => Ok(None),
        Err(error) => Err(error),
    }
}
