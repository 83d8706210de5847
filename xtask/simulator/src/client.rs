//! A simulated client that behaves like a real one: it loses requests and responses, has deadlines, fails over to
//! another member after an error, and logs in.

mod rpcs;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use kvstore::{ApplyError, methods::Method, pb::etcdserverpb::LeaseKeepAliveRequest};
use node_api::grpc::error::{Result, ServerError};
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use tokio::time::{sleep, timeout};

pub use self::rpcs::{query_readiness, save_backup};
use crate::{
    channel::{Receiver, Sender},
    cluster::Cluster,
    history::{NO_CONNECTION, Rpc, is_rejection},
    member::{Connection, Member},
    system,
};

/// Name, password and role of the only user.
pub const ROOT: &str = "root";
/// If a stopping member fails a request within this time, the request counts as rejected rather than interrupted.
const MAX_REJECTION_DELAY: Duration = Duration::from_millis(1);
/// Delay after an error.
const BACKOFF: Duration = Duration::from_millis(100);
/// One in this many RPCs is delayed in transit, and the same proportion loses its connection.
const FLAKY_ONE_IN: u32 = 100;
/// Maximum length of that delay, and maximum time until that connection is lost.
const MAX_FLAKY_DELAY: Duration = Duration::from_millis(20);
/// The deadline of a request during a graceful restart.
const GRACEFUL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum delay between the requests of a burst.
pub const MAX_BURST_DELAY: Duration = Duration::from_millis(10);

pub struct Client {
    pub cluster: Arc<Cluster>,
    pub rng: SmallRng,
    /// The member that gets the next request.
    pub member: usize,
    /// The revision in the last response.
    pub revision: i64,
    /// The timeout of its RPCs.
    pub timeout: Duration,
    /// Whether its connections are occasionally slow or broken.
    pub is_flaky: bool,
    /// Whether it fails over to the next member after an error, rather than to a random one.
    pub is_round_robin: bool,
    /// The delay after an error.
    pub backoff: Duration,
}

/// The responses to an RPC. They are encoded, so that a client holds no memory that a member allocated.
pub struct ResponseStream {
    member: Arc<Member>,
    channel: Receiver<Result<Vec<u8>>>,
}

impl ResponseStream {
    pub async fn next<A: Message + Default>(&mut self) -> Result<A> {
        let next = self
            .member
            .exited
            .run_until_cancelled(self.channel.receive())
            .await;
        let encoded = next.flatten().ok_or(ServerError::Stopped)??;
        A::decode(&encoded[..]).map_err(|error| ServerError::Other(error.to_string()))
    }
}

/// Whether a request with this error may still have reached the log.
pub fn may_have_been_proposed(error: &ServerError) -> bool {
    !is_rejection(error) && *error != ServerError::Unhealthy && error.to_string() != NO_CONNECTION
}

impl Client {
    pub fn new(cluster: Arc<Cluster>, seed: u64) -> Client {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut client = Client {
            cluster,
            member: 0,
            revision: 1,
            timeout: Duration::from_millis(rng.random_range(500..8000)),
            is_flaky: true,
            is_round_robin: false,
            backoff: BACKOFF,
            rng,
        };
        if client.cluster.settings.graceful {
            client.timeout = GRACEFUL_TIMEOUT;
            client.is_flaky = false;
        }
        client.switch_to_random_member();
        client
    }

    /// Switches to a random member.
    pub fn switch_to_random_member(&mut self) {
        self.member = *self
            .cluster
            .machine_ids()
            .choose(&mut self.rng)
            .unwrap_or(&0);
    }

    fn switch_to_next_member(&mut self) {
        let machine_ids = self.cluster.machine_ids();
        let next = machine_ids.iter().find(|id| **id > self.member);
        self.member = *next.or(machine_ids.first()).unwrap_or(&0);
    }

    /// Sleeps for a random time of up to `max`.
    pub async fn sleep_up_to(&mut self, max: Duration) {
        sleep(max.mul_f64(self.rng.random())).await;
    }

    /// Returns text that no other request contains, so that a check can find this request in the log. It is padded with
    /// dots to `len` bytes.
    pub fn unique_value(&mut self, len: usize) -> Bytes {
        // The clock never returns the same time twice.
        let mut text = system::now().as_nanos().to_string().into_bytes();
        text.resize(text.len().max(len), b'.');
        text.into()
    }

    /// Sends an RPC, and records it in the history.
    pub async fn call<M: Method<Response: Clone>>(&mut self, request: M) -> Result<M::Response> {
        let member = self.member;
        let sent_at = system::now();
        let mut result = self.send(M::PATH, request.clone()).await;
        let journal = &self.cluster.journal;
        if let Ok(response) = &mut result {
            journal.lock().count("answered requests");
            if let Some(header) = M::header(response).filter(|header| header.revision > 0) {
                self.revision = header.revision;
            }
        }
        let finished_at = system::now();
        let rpc = Rpc {
            member,
            sent_at,
            finished_at,
            request,
            response: result.clone(),
        };
        journal.lock().history.add_rpc(rpc);
        if let Err(error) = &result {
            self.recover(error).await;
        }
        result
    }

    /// Returns the timeout for the next RPC. A flaky RPC is delayed, or loses its connection early.
    pub async fn next_timeout(&mut self) -> Duration {
        let mut rpc_timeout = self.timeout;
        match self.rng.random_range(0..FLAKY_ONE_IN) {
            0 if self.is_flaky => self.sleep_up_to(MAX_FLAKY_DELAY).await,
            1 if self.is_flaky => {
                rpc_timeout = MAX_FLAKY_DELAY.mul_f64(self.rng.random::<f64>().powi(3))
            }
            _ => {}
        }
        rpc_timeout
    }

    /// Sends an RPC without recording it.
    pub async fn send<A>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<A>
    where
        A: Message + Default + 'static,
    {
        let rpc_timeout = self.next_timeout().await;
        let is_graceful = self.cluster.settings.graceful;
        let mut responses = self.start_rpc(move |connection, _| async move {
            let member = connection.lock().clone();
            // Measured on the member, because its thread may have been stalled since the request was sent.
            let arrived_at = system::now();
            let response: A = match path {
                LeaseKeepAliveRequest::PATH => member
                    .stream(path, request)
                    .next()
                    .await
                    .ok_or(ServerError::Stopped)??,
                _ => match member.call(path, request).await {
                    Err(ServerError::Stopped)
                        if is_graceful && system::now() - arrived_at < MAX_REJECTION_DELAY =>
                    {
                        return Err(ServerError::Other(NO_CONNECTION.into()));
                    }
                    response => response?,
                },
            };
            Ok(response.encode_to_vec())
        })?;
        let result = timeout(rpc_timeout, responses.next()).await;
        result.unwrap_or(Err(ServerError::DeadlineExceeded))
    }

    /// Starts an RPC on the current member; see [`Member::call`].
    pub fn start_rpc<F>(
        &self,
        handler: impl FnOnce(Connection, Sender<Result<Vec<u8>>>) -> F + Send + 'static,
    ) -> Result<ResponseStream>
    where
        F: Future<Output = Result<Vec<u8>>> + Send + 'static,
    {
        let member = self
            .cluster
            .member(self.member)
            .filter(|member| member.is_ready());
        let member = member.ok_or_else(|| ServerError::Other(NO_CONNECTION.into()))?;
        let channel = member.call(handler);
        Ok(ResponseStream { member, channel })
    }

    /// After an error, logs in again or switches to another member.
    pub async fn recover(&mut self, error: &ServerError) {
        // Errors from watches, locks and elections carry only the message text.
        let is_error = |expected: ApplyError| error.to_string().contains(&expected.to_string());
        let needs_login = is_error(ApplyError::UserEmpty) || is_error(ApplyError::InvalidAuthToken);
        if !(needs_login && self.log_in().await.is_ok()) {
            if self.is_round_robin {
                self.switch_to_next_member()
            } else {
                self.switch_to_random_member()
            }
            sleep(self.backoff).await;
        }
    }

    /// Gets a new token for RPCs to the current member.
    pub async fn log_in(&mut self) -> Result<()> {
        let mut responses = self.start_rpc(|connection, _| async move {
            let member = connection.lock().clone();
            *connection.lock() = member.log_in(ROOT, ROOT).await?;
            Ok(Vec::new())
        })?;
        let result = timeout(self.timeout, responses.next::<()>()).await;
        result.unwrap_or(Err(ServerError::DeadlineExceeded))?;
        self.cluster.journal.lock().count("logins");
        Ok(())
    }
}
