//! What the client port keeps of an HTTP/2 request while its handler runs.
//!
//! Invariant: while a request is waiting, the data that its client sends is charged to the in-flight budget.

use std::task::Context;

use http::{HeaderValue, Request, Response, header::CONTENT_TYPE};
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{LeaseKeepAliveRequest, WatchRequest},
        method_table::Traffic,
    },
};
use node_admission::in_flight::{Account, Kind, Permit};
use node_grpc::body_buffer::{BodyBuffer, IncomingBody};

/// Fixed memory overhead per request, in addition to its headers and body: its future and its h2 stream.
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;
/// The content type of gRPC, without a subtype such as `+proto`.
const GRPC_CONTENT_TYPE: &[u8] = b"application/grpc";

/// A request that has arrived, including the memory charged for it.
pub(super) struct RequestState {
    pub(super) permit: Permit,
    body_buffer: Option<BodyBuffer>,
    traffic: Traffic,
    is_bidirectional: bool,
    /// The request's content type, if it is gRPC with a subtype. Boxed so that it does not inflate every RPC's future.
    subtype: Option<Box<HeaderValue>>,
}

impl RequestState {
    pub(super) fn new(
        request: &Request<IncomingBody>,
        traffic: Traffic,
        account: &Account,
    ) -> RequestState {
        let header_bytes: usize = request.headers().values().map(|value| value.len()).sum();
        let bytes = REQUEST_OVERHEAD_BYTES + header_bytes + request.body().uncharged_bytes();
        let has_subtype = |value: &&HeaderValue| {
            matches!(
                value.as_bytes().strip_prefix(GRPC_CONTENT_TYPE),
                Some([b'+', _, ..])
            )
        };
        let subtype = request.headers().get(CONTENT_TYPE).filter(has_subtype);
        let path = request.uri().path();
        RequestState {
            permit: account.charge(Kind::Arrived, bytes),
            body_buffer: request.body().body_buffer().cloned(),
            traffic,
            is_bidirectional: path == WatchRequest::PATH || path == LeaseKeepAliveRequest::PATH,
            subtype: subtype.cloned().map(Box::new),
        }
    }

    /// Whether to reject the request because the memory budget has no room for another waiting request. Rejections are
    /// counted in the metrics.
    pub(super) fn should_reject(&self) -> bool {
        let account = self.permit.account();
        let is_rejected = !account.may_wait(self.traffic == Traffic::Urgent);
        if is_rejected {
            account.record_rejection(Kind::Arrived);
        }
        is_rejected
    }

    /// Charges the memory budget for request data that has arrived but that the handler has not read yet. Returns true
    /// if the request must be rejected as a result.
    pub(super) fn overflows_budget(&self, cx: &mut Context<'_>) -> bool {
        self.body_buffer
            .as_ref()
            .is_some_and(|body_buffer| body_buffer.fill(cx))
            && self.should_reject()
    }

    /// Whether this is a bidirectional stream whose client has not sent anything yet.
    pub(super) fn awaits_first_request(&self) -> bool {
        self.is_bidirectional && self.body_buffer.as_ref().is_some_and(BodyBuffer::is_silent)
    }

    /// Repeats the request's content subtype in a gRPC response, as grpc-go does.
    pub(super) fn echo_subtype(&mut self, head: &mut Response<()>) {
        if let Some(subtype) = self.subtype.take()
            && is_grpc_response(head)
        {
            head.headers_mut().insert(CONTENT_TYPE, *subtype);
        }
    }
}

pub(super) fn is_grpc_response(head: &Response<()>) -> bool {
    let content_type = head.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC_CONTENT_TYPE))
}
