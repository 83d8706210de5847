//! RPC errors.

use kvstore::pb::method_table::Traffic;
pub use node_member_core::error::{Result, ServerError};
use tonic::Code;

/// The error for an RPC that admission control rejects. Event streams get `Unavailable`, because etcd's client gives up
/// on its watches after any other code.
pub(crate) fn overloaded(traffic: Traffic) -> ServerError {
    let error = ServerError::TooManyRequests;
    match traffic {
        Traffic::Events => ServerError::Grpc(Code::Unavailable, error.to_string()),
        _ => error,
    }
}
