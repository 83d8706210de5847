//! The dispatch of all gRPC methods: the way of a call to its function.
//!
//! A new method needs a row in `kvstore/pb/src/method_table.rs`, which states its properties, and a row here.
//!
//! To add a **unary** method, write `async fn name(&self, request: Q) -> Result<A>` for [`Call`] in the module of its
//! service, and name it in its row of [the table](METHODS). `Q` and `A` are messages of `kvstore::pb`. The future is
//! dropped when the client cancels the call or its deadline passes. A row with `propose(Kind)` proposes its request as it
//! is.
//!
//! To add a **streaming** method, write `async fn name(&self, requests: Requests<Q>, responses: Responses<A>) ->
//! Result<()>`. A `ServerStream` takes `request: Q` in place of `requests`. Read with `requests.next()` and write with
//! `responses.send(&response)`, which waits for slow clients. The returned result ends the stream. The stream also ends
//! when the server stops or a required leader is lost.
//!
//! `call` handles what all methods have in common, such as metrics and the check for a leader. Each method checks the
//! permissions of its caller with the methods of [`Call`].

use std::{sync::Arc, time::Duration};

use http::{Request, Response, Uri};
use kvstore::pb::method_table::Traffic;
use node_member::{
    backend::ServerBackend,
    in_flight::{Account, Kind},
};
use tonic::Code;

use super::{
    call::Reply,
    caller::{Caller, ClientInfo},
    concurrency::uncoded,
    error::{Result, ServerError},
    frames::{FrameReader, RequestMessages},
    intake::Received,
    long_work::is_large_request,
    metrics::{Flow, MethodMetrics},
    outcome::completed,
    pieces::Answered,
    request::RequestBody,
    response::{self, ResponseBody},
    services::{Call, Services},
    stream::Requests,
};

/// Generates the list of methods and the dispatch from each row to its function.
macro_rules! methods {
    ($($flow:ident $path:literal => $([$mode:ident])? $function:ident $(($kind:ident))?;)*) => {
        /// All methods by path, the most frequent first.
        pub const METHODS: &[(&str, Flow)] = &[$(($path, Flow::$flow)),*];
        #[cfg(test)]
        const MODES: &[&str] = &[$(stringify!($($mode)?)),*];

        impl<B: ServerBackend> Services<B> {
            async fn serve(
                self: &Arc<Self>,
                method: &Arc<MethodMetrics>,
                caller: &Caller,
                requests: &mut RequestMessages,
            ) -> Result<Answered<Reply>> {
                let services = self;
                match method.path {
                    $($path => serve!(
                        $flow (services, method, caller, requests) $([$mode])? $function $(($kind))?
                    ),)*
                    path => Err(unknown(path)),
                }
            }
        }
    };
}

/// Handles a call with one row of the table.
macro_rules! serve {
    // Frequent methods avoid the allocation of a boxed future.
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) [often] $function:ident) => {{
        let call = Call::new($services, $caller);
        let function = |request| call.$function(request);
        call.unary($method, $requests, function).await
    }};
    // Errors of locks and elections have no code. No other unary call ends when the member is behind.
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) [uncoded] $function:ident) => {{
        let call = Call::new($services, $caller);
        let function = async |request| {
            let served = async { call.$function(request).await.map_err(uncoded) };
            call.while_following($method.properties.when_behind, served)
                .await
        };
        Box::pin(call.unary($method, $requests, function)).await
    }};
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident) => {{
        let call = Call::new($services, $caller);
        let function = |request| call.$function(request);
        Box::pin(call.unary($method, $requests, function)).await
    }};
    (Unary ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident($kind:ident)) => {{
        let call = Call::new($services, $caller);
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
                let request = requests.only().await?;
                let call = Call::new(&services, &caller);
                call.$function(request, responses).await
            })
            .map(Answered::Whole)
    }};
    (BidiStream ($services:ident, $method:ident, $caller:ident, $requests:ident) $function:ident) => {{
        let services = Arc::clone($services);
        let requests = Requests::new($requests.take(), Arc::clone($method));
        $services
            .stream($method, $caller.clone(), |caller, responses| async move {
                let call = Call::new(&services, &caller);
                call.$function(requests, responses).await
            })
            .map(Answered::Whole)
    }};
}

methods! {
    Unary "/etcdserverpb.KV/Put" => [often] put;
    Unary "/etcdserverpb.KV/Range" => [often] answer_range;
    Unary "/etcdserverpb.KV/Txn" => [often] answer_txn;
    Unary "/etcdserverpb.KV/DeleteRange" => answer_delete_range;
    Unary "/etcdserverpb.KV/Compact" => compact;
    ServerStream "/etcdserverpb.KV/RangeStream" => range_stream;

    BidiStream "/etcdserverpb.Watch/Watch" => watch;

    BidiStream "/etcdserverpb.Lease/LeaseKeepAlive" => lease_keep_alive;
    Unary "/etcdserverpb.Lease/LeaseGrant" => lease_grant;
    Unary "/etcdserverpb.Lease/LeaseRevoke" => lease_revoke;
    Unary "/etcdserverpb.Lease/LeaseTimeToLive" => lease_time_to_live;
    Unary "/etcdserverpb.Lease/LeaseLeases" => leases;

    Unary "/etcdserverpb.Cluster/MemberAdd" => member_add;
    Unary "/etcdserverpb.Cluster/MemberRemove" => member_remove;
    Unary "/etcdserverpb.Cluster/MemberUpdate" => member_update;
    Unary "/etcdserverpb.Cluster/MemberList" => member_list;
    Unary "/etcdserverpb.Cluster/MemberPromote" => member_promote;

    Unary "/etcdserverpb.Maintenance/Alarm" => alarm;
    Unary "/etcdserverpb.Maintenance/Status" => status;
    Unary "/etcdserverpb.Maintenance/Hash" => hash;
    Unary "/etcdserverpb.Maintenance/HashKV" => hash_kv;
    Unary "/etcdserverpb.Maintenance/MoveLeader" => move_leader;
    Unary "/etcdserverpb.Maintenance/Defragment" => defragment;
    Unary "/etcdserverpb.Maintenance/Downgrade" => downgrade;
    ServerStream "/etcdserverpb.Maintenance/Snapshot" => snapshot;

    Unary "/etcdserverpb.Auth/AuthEnable" => propose(AuthEnable);
    Unary "/etcdserverpb.Auth/AuthDisable" => propose(AuthDisable);
    Unary "/etcdserverpb.Auth/AuthStatus" => read_auth(AuthStatus);
    Unary "/etcdserverpb.Auth/Authenticate" => authenticate;
    Unary "/etcdserverpb.Auth/UserAdd" => user_add;
    Unary "/etcdserverpb.Auth/UserGet" => read_auth(AuthUserGet);
    Unary "/etcdserverpb.Auth/UserList" => read_auth(AuthUserList);
    Unary "/etcdserverpb.Auth/UserDelete" => propose(AuthUserDelete);
    Unary "/etcdserverpb.Auth/UserChangePassword" => user_change_password;
    Unary "/etcdserverpb.Auth/UserGrantRole" => propose(AuthUserGrantRole);
    Unary "/etcdserverpb.Auth/UserRevokeRole" => propose(AuthUserRevokeRole);
    Unary "/etcdserverpb.Auth/RoleAdd" => propose(AuthRoleAdd);
    Unary "/etcdserverpb.Auth/RoleGet" => read_auth(AuthRoleGet);
    Unary "/etcdserverpb.Auth/RoleList" => read_auth(AuthRoleList);
    Unary "/etcdserverpb.Auth/RoleDelete" => propose(AuthRoleDelete);
    Unary "/etcdserverpb.Auth/RoleGrantPermission" => propose(AuthRoleGrantPermission);
    Unary "/etcdserverpb.Auth/RoleRevokePermission" => propose(AuthRoleRevokePermission);

    Unary "/v3lockpb.Lock/Lock" => [uncoded] lock;
    Unary "/v3lockpb.Lock/Unlock" => [uncoded] unlock;

    Unary "/v3electionpb.Election/Campaign" => [uncoded] campaign;
    Unary "/v3electionpb.Election/Proclaim" => [uncoded] proclaim;
    Unary "/v3electionpb.Election/Leader" => [uncoded] leader;
    Unary "/v3electionpb.Election/Resign" => [uncoded] resign;
    ServerStream "/v3electionpb.Election/Observe" => observe;

    Unary "/grpc.health.v1.Health/Check" => health_check;
    Unary "/grpc.health.v1.Health/List" => health_list;
    ServerStream "/grpc.health.v1.Health/Watch" => health_watch;
}

/// A gRPC request whose messages were not read yet.
pub struct GrpcRequest {
    path: Uri,
    caller: Result<Caller>,
    messages: RequestMessages,
}

impl GrpcRequest {
    pub(crate) fn path(&self) -> &str {
        self.path.path()
    }
}

impl<B: ServerBackend> Services<B> {
    /// Reads the head of a request. The timeout of the call starts now.
    pub fn open(&self, request: Request<RequestBody>, client: ClientInfo) -> GrpcRequest {
        let (head, body) = request.into_parts();
        let frames = FrameReader::new(body, self.options.receive_max).with_encoding(&head.headers);
        GrpcRequest {
            path: head.uri,
            caller: Caller::new(client, head.headers),
            messages: RequestMessages::Grpc(frames),
        }
    }

    /// As [`open`](Self::open), for a request that is counted on `account`.
    pub(crate) fn open_on(
        &self,
        request: Request<Received>,
        client: ClientInfo,
        account: &Account,
    ) -> GrpcRequest {
        let (head, body) = request.into_parts();
        let frames = FrameReader::counted((&head.headers, body), self.options.receive_max, account);
        let mut caller = Caller::new(client, head.headers);
        if let Ok(caller) = &mut caller {
            caller.count_on(account);
        }
        GrpcRequest {
            path: head.uri,
            caller,
            messages: RequestMessages::Grpc(frames),
        }
    }

    /// Serves one gRPC request.
    ///
    /// All functions of a call borrow the request. A function that owned it would add a copy to the size of the call's
    /// future, and the whole future is copied when the call begins.
    pub async fn grpc(self: &Arc<Self>, request: &mut GrpcRequest) -> Response<ResponseBody> {
        response::answered(match &mut request.caller {
            Ok(caller) => {
                let path = request.path.path();
                self.answer(path, caller, &mut request.messages).await
            }
            Err(error) => Err(error.clone()),
        })
    }

    /// Handles one call. `path` is the gRPC path. The response of a unary call is whole, however long it is.
    pub async fn call(
        self: &Arc<Self>,
        path: &str,
        caller: &mut Caller,
        requests: &mut RequestMessages,
    ) -> Result<Reply> {
        match self.answer(path, caller, requests).await? {
            Answered::Whole(reply) => Ok(reply),
            Answered::Pieces(pieces) => pieces.whole().await.map(Reply::One),
        }
    }

    /// Counts a call that the budget refuses before it begins, and returns its error.
    pub(crate) fn refuse(&self, path: &str) -> ServerError {
        let error = ServerError::overloaded(Traffic::of(path));
        if let Some(method) = self.metrics.method(path) {
            method.started();
            method.handled(error.code(), Duration::ZERO);
        }
        error
    }

    /// Handles one call from gRPC or from the JSON gateway. A long response comes in pieces.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        path: &str,
        caller: &mut Caller,
        requests: &mut RequestMessages,
    ) -> Result<Answered<Reply>> {
        let method = self.metrics.method(path).ok_or_else(|| unknown(path))?;
        if let Some(tracer) = &self.tracer {
            caller.trace(tracer, method.path);
        }
        caller.count_on(&self.local);
        let account = caller.account();
        let counted = |error: ServerError| match error {
            ServerError::TooManyRequests => self.refuse(path),
            error => error,
        };
        if !account.may_answer() && method.properties.traffic != Traffic::Urgent {
            let has_read = Box::pin(account.has_read_answers()).await;
            has_read.map_err(|error| counted(error.into()))?;
        }
        // What keeps the request's share of the budget until the call ends.
        let (_source, _share);
        if method.flow == Flow::Unary {
            let message = requests.only().await.map_err(counted)?;
            let (is_large, length) = (is_large_request(path, &message), message.len());
            let source = std::mem::replace(requests, RequestMessages::Read(message));
            if method.properties.traffic == Traffic::Contest {
                _share = account.charge(Kind::Arrived, length);
                drop(source);
            } else {
                _source = source;
            }
            if is_large {
                let (services, method) = (Arc::clone(self), Arc::clone(method));
                let (caller, mut requests) = (caller.clone(), requests.take());
                let call = async move { services.serve(&method, &caller, &mut requests).await };
                // Boxed, because the space for it would be part of every call.
                return Box::pin(self.backend.offload().serve(call)).await?;
            }
        }
        self.serve(method, caller, requests).await
    }
}

/// The error for a method that etcd does not have, in grpc-go's words.
fn unknown(path: &str) -> ServerError {
    let text = match path
        .strip_prefix('/')
        .and_then(|path| path.rsplit_once('/'))
    {
        Some((service, method)) => {
            let mut services = METHODS.iter().filter_map(|(path, _)| path.rsplit_once('/'));
            if services.any(|(known, _)| known[1..] == *service) {
                format!("unknown method {method} for service {service}")
            } else {
                format!("unknown service {service}")
            }
        }
        None => format!("malformed method name: {path:?}"),
    };
    ServerError::Grpc(Code::Unimplemented, text)
}

#[cfg(test)]
mod tests {
    use kvstore::pb::method_table::{KeysIn, Properties, WhenBehind};
    use node_schema::{Kind, Message, generated::api};

    use super::*;

    /// Whether a message has a key or the name of a lock, at most `depth` messages deep. Transactions nest without end.
    fn has_keys(message: &Message, depth: u32) -> bool {
        message.0.iter().any(|field| match field.kind {
            Kind::Bytes => ["key", "keys", "name"].contains(&field.name),
            Kind::Message(inner) => depth > 0 && has_keys(inner, depth - 1),
            _ => false,
        })
    }

    #[test]
    fn every_generated_method_has_a_row_that_names_its_messages_with_keys() {
        for method in api::METHODS {
            let path = method.path;
            assert!(METHODS.iter().any(|(served, _)| *served == path), "{path}");
            let expected = match [method.request, method.response].map(|it| has_keys(it, 8)) {
                _ if path.starts_with("/etcdserverpb.Auth/") => KeysIn::Neither,
                [false, false] => KeysIn::Neither,
                [true, false] => KeysIn::Request,
                [false, true] => KeysIn::Response,
                [true, true] => KeysIn::Both,
            };
            let stated = Properties::of(path).map(|row| row.keys_in);
            assert_eq!(stated, Some(expected), "{path}");
        }
    }

    #[test]
    fn every_served_method_has_a_row_that_its_dispatch_obeys() {
        for ((path, flow), mode) in METHODS.iter().zip(MODES) {
            let continues = Properties::of(path).expect(path).when_behind == WhenBehind::Continues;
            let may_end = *flow != Flow::Unary || *mode == "uncoded";
            assert!(continues || may_end, "{path}");
        }
    }

    #[test]
    fn unknown_methods_are_unimplemented() {
        let cases = [
            (
                unknown("/etcdserverpb.KV/Nope"),
                "unknown method Nope for service etcdserverpb.KV",
            ),
            (unknown("/some.Thing/Do"), "unknown service some.Thing"),
            (unknown("/nothing"), "malformed method name: \"/nothing\""),
        ];
        for (error, text) in cases {
            assert_eq!(error, ServerError::Grpc(Code::Unimplemented, text.into()));
        }
    }
}
