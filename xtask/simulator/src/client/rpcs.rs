//! RPCs shared by clients and the operator.

use futures_util::TryStreamExt;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{SnapshotRequest, SnapshotResponse},
};
use node_api::grpc::{
    error::{Result, ServerError},
    health::{HealthCheckRequest, HealthCheckResponse, ServingStatus},
};
use prost::Message;
use tokio::time::timeout;

use super::Client;

/// Queries the gRPC health service of the client's member.
pub async fn query_readiness(client: &mut Client) -> Result<bool> {
    let request = HealthCheckRequest::default();
    let health: HealthCheckResponse = client.send("/grpc.health.v1.Health/Check", request).await?;
    Ok(health.status() == ServingStatus::Serving)
}

/// Downloads a snapshot file from the client's member.
pub async fn save_backup(client: &mut Client) -> Result<bytes::Bytes> {
    let member = client.member;
    let mut responses = client.start_rpc(|connection, _| async move {
        let member = connection.lock().clone();
        let chunks = member.stream(SnapshotRequest::PATH, SnapshotRequest {});
        let chunks = chunks.map_ok(|chunk: SnapshotResponse| chunk.blob);
        let combined = SnapshotResponse {
            blob: chunks.try_collect::<Vec<_>>().await?.concat().into(),
            ..Default::default()
        };
        Ok(combined.encode_to_vec())
    })?;
    let result = timeout(client.timeout, responses.next::<SnapshotResponse>()).await;
    let file = result.unwrap_or(Err(ServerError::DeadlineExceeded))?.blob;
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
