//! Calls that clients and the operator share.

use futures_util::TryStreamExt;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{SnapshotRequest, SnapshotResponse},
};
use node_bin::grpc::{
    error::{Result, ServerError},
    health::{HealthCheckRequest, HealthCheckResponse, ServingStatus},
};
use prost::Message;
use tokio::time::timeout;

use super::Client;

/// What the gRPC health service of the client's member says.
pub async fn ask_readiness(client: &mut Client) -> Result<bool> {
    let request = HealthCheckRequest::default();
    let health: HealthCheckResponse = client.send("/grpc.health.v1.Health/Check", request).await?;
    Ok(health.status() == ServingStatus::Serving)
}

/// The snapshot file of the client's member.
pub async fn save_backup(client: &mut Client) -> Result<bytes::Bytes> {
    let member = client.member;
    let mut answers = client.open(|connection, _| async move {
        let member = connection.lock().clone();
        let pieces = member.stream(SnapshotRequest::PATH, SnapshotRequest {});
        let pieces = pieces.map_ok(|piece: SnapshotResponse| piece.blob);
        let whole = SnapshotResponse {
            blob: pieces.try_collect::<Vec<_>>().await?.concat().into(),
            ..Default::default()
        };
        Ok(whole.encode_to_vec())
    })?;
    let saved = timeout(client.timeout, answers.next::<SnapshotResponse>()).await;
    let file = saved.unwrap_or(Err(ServerError::DeadlineExceeded))?.blob;
    // The streams of a `LocalClient` end without an error when its member stops.
    let is_up = client
        .cluster
        .member(member)
        .is_some_and(|member| member.is_ready());
    if !is_up {
        return Err(ServerError::Stopped);
    }
    Ok(file)
}
