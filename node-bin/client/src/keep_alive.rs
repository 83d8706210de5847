//! A keep-alive stream that stays open between renewals (etcd: client/v3/lease.go).
//!
//! During its graceful shutdown, Go's server refuses new streams for 7 s, but serves those that are open. A client with one
//! endpoint has no other way to keep a short lease.
//!
//! Invariant: a stream is kept only while all its requests have responses. So a response never counts for a later renewal.

use std::time::Duration;

use kvstore_pb::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
    methods::Method,
};
use prost::Message;
use tokio::{runtime::Handle, time::timeout};

use crate::{Call, Client, Result, call::decode, client::Flow};

/// Longest wait for the member to end a stream that is dropped.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// The stream of the last renewal, if there is one.
#[derive(Default)]
pub struct KeepAliveStream(Option<Call>);

impl KeepAliveStream {
    /// Renews on the open stream. If that fails or is silent for `silence_max`, it opens another one.
    pub(crate) async fn renew(
        &mut self,
        client: &Client,
        id: i64,
        silence_max: Duration,
    ) -> Result<LeaseKeepAliveResponse> {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        if let Some(mut call) = self.0.take() {
            let renewal = async {
                call.requests.send(&request).await?;
                call.responses.next().await
            };
            match timeout(silence_max.min(client.timeout), renewal).await {
                Ok(Ok(Some(response))) => {
                    self.0 = Some(call);
                    return Ok(response);
                }
                // An error that lasts comes again on the new stream.
                Ok(_) => {}
                Err(_) => client.leave(&call.responses.slot.connection),
            }
        }
        let opening = client.exchange(LeaseKeepAliveRequest::PATH, request.into(), Flow::KeepAlive);
        let (call, response) = opening.await?;
        self.0 = Some(call);
        decode(response)
    }
}

/// Go's server counts a cancelled stream as a failure, so a task awaits its end.
impl Drop for KeepAliveStream {
    fn drop(&mut self) {
        if let (Some(mut call), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            call.requests.finish();
            runtime.spawn(async move { timeout(CLOSE_MAX, call.responses.next_bytes()).await });
        }
    }
}
