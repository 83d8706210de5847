//! Handles a client's watch stream: its requests and watch IDs. [`Hub`] delivers the events.
//!
//! Invariant: requests are handled in order, and are read only while the client keeps reading responses.

use std::{
    collections::HashMap,
    future::pending,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use axum::body::Body;
use futures_util::{FutureExt, StreamExt, stream};
use kvstore::pb::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use node_api::grpc::{
    client_context::ClientContext,
    frames::{self, FrameReader},
};
use node_client::{
    Client, Watch,
    namespace::{Keys, Namespace},
};
use tonic::Status;

use super::{
    hub::{ALL_WATCHERS, GroupKey, Hub, Subscription, Upstream},
    outbox::{EncodedResponse, Outbox},
    relay::{IncomingRpc, Messages, to_status},
};

struct WatchStream {
    /// A client for the cluster that uses the credentials of the client that opened this stream.
    cluster: Client,
    context: ClientContext,
    hub: Arc<Hub>,
    namespace: Namespace,
    outbox: Arc<Outbox>,
    watchers: HashMap<i64, Subscription>,
    next_id: i64,
    /// The header of the most recent response from a member.
    header: Option<ResponseHeader>,
}

/// Handles a `Watch` RPC.
pub(super) fn serve(
    cluster: &Client,
    hub: &Arc<Hub>,
    namespace: &Namespace,
    mut rpc: IncomingRpc,
) -> Messages {
    // Drop the timeout, because other clients may later share this client's upstream watch.
    rpc.metadata.remove("grpc-timeout");
    let outbox = Arc::new(Outbox::default());
    let stream = WatchStream {
        cluster: cluster.with_metadata(rpc.metadata),
        context: rpc.context,
        hub: Arc::clone(hub),
        namespace: namespace.clone(),
        outbox: Arc::clone(&outbox),
        watchers: HashMap::new(),
        next_id: 0,
        header: None,
    };
    let requests = stream.run(rpc.requests).boxed();
    stream::try_unfold((requests, outbox), async |(mut requests, outbox)| {
        let responses = tokio::select! {
            biased;
            () = &mut requests => return Ok(None),
            next = outbox.next() => next?,
        };
        Ok(Some((responses, (requests, outbox))))
    })
    .boxed()
}

impl WatchStream {
    /// Handles the requests, then keeps the watchers alive until the outbox closes the stream.
    async fn run(mut self, requests: FrameReader<Body>) {
        if let Err(status) = self.handle_requests(requests).await {
            self.outbox.close(status);
        }
        pending().await
    }

    async fn handle_requests(&mut self, mut requests: FrameReader<Body>) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            match frames::decode::<WatchRequest>(request)?.request_union {
                Some(RequestUnion::CreateRequest(request)) => self.create(request).await?,
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => {
                    self.watchers
                        .values()
                        .for_each(Subscription::request_progress);
                }
                None => {}
            }
            self.outbox.wait_for_capacity().await;
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        let requested_id = std::mem::take(&mut request.watch_id);
        if requested_id != 0 && self.watchers.contains_key(&requested_id) {
            let rejection = WatchResponse {
                created: true,
                cancel_reason: "mvcc: duplicate watch ID provided on the WatchStream".into(),
                ..self.canceled_response()
            };
            self.send(ALL_WATCHERS, rejection);
            return Ok(());
        }
        request.translate(&self.namespace);
        let key = GroupKey::new(&request, &self.context, &self.outbox);
        let mut watch = Watch::for_proxy(&self.cluster, request.clone());
        let created = loop {
            match watch.created().await {
                Ok(created) => break created.clone(),
                Err(error) if key.is_recoverable(&error) => {}
                Err(error) => return Err(to_status(error)),
            }
        };
        self.header = created.header;
        if created.canceled {
            self.send(created.watch_id, created);
            return Ok(());
        }
        let id = if requested_id == 0 {
            self.allocate_id()
        } else {
            requested_id
        };
        self.outbox.watchers.fetch_add(1, SeqCst);
        self.send(id, created);
        let revision = self.header.unwrap_or_default().revision;
        let upstream = Upstream {
            key,
            cluster: self.cluster.clone(),
            request,
        };
        let subscription =
            (self.hub).subscribe(upstream, watch, revision, id, Arc::clone(&self.outbox));
        self.watchers.insert(id, subscription);
        Ok(())
    }

    fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn cancel(&mut self, id: i64) {
        if self.watchers.remove(&id).is_some() {
            self.outbox.watchers.fetch_sub(1, SeqCst);
            self.send(id, self.canceled_response());
        }
    }

    fn canceled_response(&self) -> WatchResponse {
        WatchResponse {
            header: self.header,
            canceled: true,
            ..WatchResponse::default()
        }
    }

    fn send(&self, id: i64, response: WatchResponse) {
        self.outbox.push(id, &[EncodedResponse::new(response, &[])]);
    }
}
