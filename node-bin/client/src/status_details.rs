//! Gives the span exporter access to the details of a gRPC status, which [`Error`](crate::Error) does not carry.

use std::cell::Cell;

use bytes::Bytes;
use http::HeaderMap;
use tonic::metadata::MetadataMap;

tokio::task_local! {
    /// Set while [`capture`] runs. `Error::Status` cannot gain a field without breaking the code that matches on it.
    static DETAILS: Cell<Option<Bytes>>;
}

/// Runs an RPC, and also returns the encoded `google.rpc.Status` of its last failure, if the server sent one.
pub async fn capture<T>(rpc: impl Future<Output = T>) -> (T, Option<Bytes>) {
    let rpc_with_details = async { (rpc.await, DETAILS.with(Cell::take)) };
    DETAILS.scope(Cell::default(), rpc_with_details).await
}

/// Records the details in the trailers of a failed RPC. Does nothing outside [`capture`].
pub(crate) fn record(trailers: &HeaderMap) {
    let _ = DETAILS.try_with(|details| {
        let metadata = MetadataMap::from_headers(trailers.clone());
        let value = metadata.get_bin("grpc-status-details-bin");
        details.set(value.and_then(|value| value.to_bytes().ok()));
    });
}
