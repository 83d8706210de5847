//! Dispatches each gRPC method to its handler.
//!
//! A new method needs a row in `kvstore/pb/src/method_table.rs`, which declares its properties, its handler and
//! its gateway paths.
//!
//! To add a **unary** method, implement `async fn name(&self, request: Q) -> Result<A>` on [`Rpc`] in its service's
//! module, and name that function in the method's row of that table. `Q` and `A` are message types from
//! `kvstore::pb`. The future is dropped if the client cancels the RPC or its deadline expires. A row with
//! `propose(Kind)` needs no handler: it proposes the request unchanged.
//!
//! To add a **streaming** method, implement
//! `async fn name(&self, requests: Requests<Q>, responses: Responses<A>) -> Result<()>`.
//! A `ServerStream` handler takes `request: Q` instead of `requests`. Read with `requests.next()` and write with
//! `responses.send(&response)`, which waits if the client is slow. The stream ends with the handler's result. It is
//! also closed if the server shuts down, or if the client requires a leader and there is none.
//! A `BidiStream` handler counts its own requests for `etcdctl top`; see the `load_accounting` module.
//!
//! The `rpc` module handles everything that all methods have in common, such as metrics and the leader check. Each
//! handler checks the client's permissions itself, using the methods on [`Rpc`].

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use go_fmt::quoted;
use http::{Request, Response, Uri};
use kvstore::pb::method_table::Traffic;
use node_admission::in_flight::{Account, Kind};
use node_member_core::backend::ServerBackend;
use prost::Message;
use tonic::Code;

use super::{
    body_buffer::IncomingBody,
    chunked::MaybeChunked,
    client_context::{ClientContext, ClientInfo},
    concurrency::strip_status_code,
    error::{Result, ServerError},
    frames::{FrameReader, RequestMessages},
    long_work::is_large_request,
    metrics::{MethodMetrics, RpcType},
    outcome::completed,
    response::{self, ResponseBody},
    rpc::Reply,
    services::{Rpc, Services},
    stream::Requests,
};

/// Generates the list of methods and the dispatch from each row to its function.
macro_rules! methods {
    ($(
        $path:literal $_t:ident $_b:ident $_l:ident $_e:ident $_k:ident $_r:ident $_impl:tt $_q:ident $_a:ident
        { $flow:ident $([$mode:ident])? $function:ident $(($kind:ident))? } $_routes:tt
    )*) => {
        /// All methods by path, the most frequent first.
        pub const METHODS: &[(&str, RpcType)] = &[$(($path, RpcType::$flow)),*];
        #[cfg(test)]
        const MODES: &[&str] = &[$(stringify!($($mode)?)),*];

        impl<B: ServerBackend> Services<B> {
            async fn serve(
                self: &Arc<Self>,
                method: &Arc<MethodMetrics>,
                caller: &ClientContext,
                requests: &mut RequestMessages,
            ) -> Result<MaybeChunked<Reply>> {
                let services = self;
                match method.path {
                    $($path => serve!(
                        $flow (services, method, caller, requests) $([$mode])? $function $(($kind))?
                    ),)*
                    path => Err(unknown_method_error(path)),
                }
            }
        }
    };
}

/// Generates the code that serves one row of the table.
macro_rules! serve {
    // Hot-path methods avoid allocating a boxed future.
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) [often] $function:ident) => {{
        let call = Rpc::new($services, $caller);
        let function = |request| call.$function(request);
        call.unary($method, $requests, function).await
    }};
    // Errors from the Lock and Election services carry no status code. These services also have the only unary RPCs
    // that fail when the member falls behind the cluster.
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) [uncoded] $function:ident) => {{
        let call = Rpc::new($services, $caller);
        let function = async |request| {
            let served = async { call.$function(request).await.map_err(strip_status_code) };
            call.run_unless_behind($method.properties.when_behind, served)
                .await
        };
        Box::pin(call.unary($method, $requests, function)).await
    }};
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident) => {{
        let call = Rpc::new($services, $caller);
        let function = |request| call.$function(request);
        Box::pin(call.unary($method, $requests, function)).await
    }};
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident($kind:ident)) => {{
        let call = Rpc::new($services, $caller);
        let function = async |request| {
            let response = call.$function(kvstore::Request::$kind(request)).await?;
            completed!(call.backend, response, $kind)
        };
        Box::pin(call.unary($method, $requests, function)).await
    }};
    (ServerStream ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident) => {{
        let services = Arc::clone($services);
        let mut requests = Requests::new($requests.take(), Arc::clone($method));
        $services
            .stream($method, $caller.clone(), |caller, responses| async move {
                let request = requests.single().await?;
                let call = Rpc::new(&services, &caller);
                let mut counted = call.count(responses.method(), Message::encoded_len(&request));
                counted.record_request(&request);
                let take_sent = responses.sent_bytes();
                let handler = pin!(call.$function(request, responses));
                counted.run_stream(handler, take_sent).await
            })
            .map(MaybeChunked::Complete)
    }};
    (BidiStream ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident) => {{
        let services = Arc::clone($services);
        let requests = Requests::new($requests.take(), Arc::clone($method));
        $services
            .stream($method, $caller.clone(), |caller, responses| async move {
                let call = Rpc::new(&services, &caller);
                call.$function(requests, responses).await
            })
            .map(MaybeChunked::Complete)
    }};
}

kvstore::pb::with_method_table!(methods);

/// A gRPC request whose messages have not been read yet.
pub struct GrpcRequest {
    path: Uri,
    client_context: Result<ClientContext>,
    messages: RequestMessages,
}

impl GrpcRequest {
    /// The path of the method.
    pub fn path(&self) -> &str {
        self.path.path()
    }

    /// The client's address, unless the request's metadata is malformed.
    pub fn remote(&self) -> Option<SocketAddr> {
        self.client_context.as_ref().ok().map(ClientContext::remote)
    }
}

impl<B: ServerBackend> Services<B> {
    /// Parses a request's headers, and charges the request to `account`. The RPC's timeout starts now.
    pub fn open(
        &self,
        request: Request<IncomingBody>,
        client: ClientInfo,
        account: &Account,
    ) -> GrpcRequest {
        let (head, body) = request.into_parts();
        let frames =
            FrameReader::with_account(&head.headers, body, self.options.receive_max, account);
        let mut client_context = ClientContext::new(client, head.headers);
        if let Ok(client_context) = &mut client_context {
            client_context.charge_to(account);
        }
        GrpcRequest {
            path: head.uri,
            client_context,
            messages: RequestMessages::Grpc(frames),
        }
    }

    /// Serves one gRPC request.
    ///
    /// Every function on the request path borrows the request. Taking it by value would add another copy of it to the
    /// RPC's future, and the whole future is copied when the RPC starts.
    pub async fn grpc(self: &Arc<Self>, request: &mut GrpcRequest) -> Response<ResponseBody> {
        response::from_maybe_chunked(match &mut request.client_context {
            Ok(client_context) => {
                let path = request.path.path();
                self.handle(path, client_context, &mut request.messages)
                    .await
            }
            Err(error) => Err(error.clone()),
        })
    }

    /// Handles one RPC. `path` is the gRPC method path. A unary response is always returned in a single buffer, however
    /// large it is. A watch stream ends once it has neither requests nor watchers left.
    pub async fn call(
        self: &Arc<Self>,
        path: &str,
        client_context: &mut ClientContext,
        requests: &mut RequestMessages,
    ) -> Result<Reply> {
        client_context.closes_idle_watch = true;
        match self.handle(path, client_context, requests).await? {
            MaybeChunked::Complete(reply) => Ok(reply),
            MaybeChunked::Chunked(chunks) => chunks.read_to_end().await.map(Reply::One),
        }
    }

    /// Records an RPC that admission control rejected before it started, and returns the error to send.
    pub fn reject(&self, path: &str) -> ServerError {
        let error = crate::error::overloaded(Traffic::for_path(path));
        if let Some(method) = self.metrics.method(path) {
            method.started();
            method.handled(error.code(), Duration::ZERO);
        }
        error
    }

    /// Handles one RPC from gRPC or the JSON gateway. A large response is returned in chunks.
    pub async fn handle(
        self: &Arc<Self>,
        path: &str,
        client_context: &mut ClientContext,
        requests: &mut RequestMessages,
    ) -> Result<MaybeChunked<Reply>> {
        let method = self
            .metrics
            .method(path)
            .ok_or_else(|| unknown_method_error(path))?;
        if let Some(tracer) = &self.tracer {
            client_context.trace(tracer, method.path);
        }
        client_context.charge_to(&self.local_account);
        let account = client_context.account();
        let record_error = |error: ServerError| {
            self.count_unread(path, client_context.remote());
            match error {
                ServerError::TooManyRequests => self.reject(path),
                error => error,
            }
        };
        if !account.may_respond() && method.properties.traffic != Traffic::Urgent {
            let capacity_result = Box::pin(account.wait_for_capacity()).await;
            capacity_result.map_err(&record_error)?;
        }
        // These variables hold the request's memory permit until the RPC completes.
        let (_source, _permit);
        if method.flow == RpcType::Unary {
            let message = requests.only().await.map_err(record_error)?;
            let is_large = is_large_request(path, &message);
            let length = message.len();
            let source = std::mem::replace(requests, RequestMessages::Read(message));
            if method.properties.traffic == Traffic::Blocking {
                _permit = account.charge(Kind::Arrived, length);
                drop(source);
            } else {
                _source = source;
            }
            if is_large {
                let services = Arc::clone(self);
                let method = Arc::clone(method);
                let client_context = client_context.clone();
                let mut requests = requests.take();
                let rpc = async move {
                    services
                        .serve(&method, &client_context, &mut requests)
                        .await
                };
                // Boxed so that it does not inflate the future of every RPC.
                return Box::pin(self.backend.offload().serve(rpc)).await?;
            }
        }
        self.serve(method, client_context, requests).await
    }
}

/// Builds the error for an unknown method, with the same wording as grpc-go.
fn unknown_method_error(path: &str) -> ServerError {
    let message = match path
        .strip_prefix('/')
        .and_then(|path| path.rsplit_once('/'))
    {
        Some((service, method)) => {
            let mut services = METHODS.iter().filter_map(|(path, _)| path.rsplit_once('/'));
            if services.any(|(known_service, _)| known_service[1..] == *service) {
                format!("unknown method {method} for service {service}")
            } else {
                format!("unknown service {service}")
            }
        }
        None => format!("malformed method name: {}", quoted(path)),
    };
    ServerError::Grpc(Code::Unimplemented, message)
}

#[cfg(test)]
mod tests {
    use kvstore::pb::method_table::{KeysIn, Properties, WhenBehind};
    use node_schema::{Kind, Message, generated::api};

    use super::*;

    /// Whether a message contains a key or a lock name within `depth` levels of nesting. The depth is limited because
    /// transactions are recursive.
    fn has_keys(message: &Message, depth: u32) -> bool {
        message.0.iter().any(|field| match field.kind {
            Kind::Bytes => ["key", "keys", "name"].contains(&field.name),
            Kind::Message(inner) => depth > 0 && has_keys(inner, depth - 1),
            _ => false,
        })
    }

    #[test]
    fn the_method_table_declares_which_messages_contain_keys() {
        for method in api::METHODS {
            let path = method.path;
            assert!(
                METHODS.iter().any(|(served_path, _)| *served_path == path),
                "{path}"
            );
            let expected =
                match [method.request, method.response].map(|message| has_keys(message, 8)) {
                    _ if path.starts_with("/etcdserverpb.Auth/") => KeysIn::Neither,
                    _ if path.starts_with("/nodebinpb.") => KeysIn::Unconfined,
                    [false, false] => KeysIn::Neither,
                    [true, false] => KeysIn::Request,
                    [false, true] => KeysIn::Response,
                    [true, true] => KeysIn::Both,
                };
            let declared = Properties::of(path).map(|row| row.keys_in);
            assert_eq!(declared, Some(expected), "{path}");
        }
    }

    #[test]
    fn every_method_that_must_stop_on_a_lagging_member_is_interruptible() {
        for ((path, rpc_type), mode) in METHODS.iter().zip(MODES) {
            let continues = Properties::of(path).expect(path).when_behind == WhenBehind::Continues;
            let is_interruptible = *rpc_type != RpcType::Unary || *mode == "uncoded";
            assert!(continues || is_interruptible, "{path}");
        }
    }

    #[test]
    fn unknown_methods_are_unimplemented() {
        let cases = [
            (
                unknown_method_error("/etcdserverpb.KV/Nope"),
                "unknown method Nope for service etcdserverpb.KV",
            ),
            (
                unknown_method_error("/some.Thing/Do"),
                "unknown service some.Thing",
            ),
            (
                unknown_method_error("/nothing"),
                "malformed method name: \"/nothing\"",
            ),
        ];
        for (error, message) in cases {
            assert_eq!(
                error,
                ServerError::Grpc(Code::Unimplemented, message.into())
            );
        }
    }
}
