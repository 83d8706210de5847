//! A client, with what users have: lost requests and answers, deadlines, the next member after an error, and logins.

mod calls;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use kvstore::{ApplyError, methods::Method, pb::etcdserverpb::LeaseKeepAliveRequest};
use node_bin::grpc::error::{Result, ServerError};
use prost::Message;
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use tokio::time::{sleep, timeout};

pub use self::calls::{ask_readiness, save_backup};
use crate::{
    channel::{Receiver, Sender},
    cluster::Cluster,
    history::{Call, NO_CONNECTION, is_refusal},
    member::{Connection, Member},
    system,
};

/// Name, password and role of the only user.
pub const ROOT: &str = "root";
/// If a stopping member fails a request within this time, the request counts as rejected rather than interrupted.
const REJECTION_MAX: Duration = Duration::from_millis(1);
/// Pause after an error.
const BACKOFF: Duration = Duration::from_millis(100);
/// One of this many calls is slow on its way, and one loses its connection.
const UNLUCKY: u32 = 100;
/// Longest time for either.
const UNLUCKY_MAX: Duration = Duration::from_millis(20);
/// The deadline of a request during a graceful restart.
const GRACEFUL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum pause between the requests of a burst.
pub const BURST_PAUSE_MAX: Duration = Duration::from_millis(10);

pub struct Client {
    pub cluster: Arc<Cluster>,
    pub random: SmallRng,
    /// The member that gets the next request.
    pub member: usize,
    /// The revision in the last answer.
    pub revision: i64,
    /// The deadline of its calls.
    pub timeout: Duration,
    /// Whether its connections are slow or break now and then.
    pub is_unlucky: bool,
    /// Whether it turns to the next member after an error, and not to a random one.
    pub goes_in_order: bool,
    /// The pause after an error.
    pub backoff: Duration,
}

/// The answers to a call. They are encoded, so that a client keeps no memory of a member.
pub struct Answers {
    member: Arc<Member>,
    channel: Receiver<Result<Vec<u8>>>,
}

impl Answers {
    pub async fn next<A: Message + Default>(&mut self) -> Result<A> {
        let next = self
            .member
            .gone
            .run_until_cancelled(self.channel.receive())
            .await;
        let encoded = next.flatten().ok_or(ServerError::Stopped)??;
        A::decode(&encoded[..]).map_err(|error| ServerError::Other(error.to_string()))
    }
}

/// Whether a request with this error may still have reached the log.
pub fn may_have_worked(error: &ServerError) -> bool {
    !is_refusal(error) && *error != ServerError::Unhealthy && error.to_string() != NO_CONNECTION
}

impl Client {
    pub fn new(cluster: Arc<Cluster>, seed: u64) -> Client {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut client = Client {
            cluster,
            member: 0,
            revision: 1,
            timeout: Duration::from_millis(random.random_range(500..8000)),
            is_unlucky: true,
            goes_in_order: false,
            backoff: BACKOFF,
            random,
        };
        if client.cluster.settings.graceful {
            client.timeout = GRACEFUL_TIMEOUT;
            client.is_unlucky = false;
        }
        client.change_member();
        client
    }

    /// Turns to a random member.
    pub fn change_member(&mut self) {
        self.member = *self
            .cluster
            .numbers()
            .choose(&mut self.random)
            .unwrap_or(&0);
    }

    fn next_member(&mut self) {
        let numbers = self.cluster.numbers();
        let next = numbers.iter().find(|number| **number > self.member);
        self.member = *next.or(numbers.first()).unwrap_or(&0);
    }

    /// Waits for a random time up to `most`.
    pub async fn rest(&mut self, most: Duration) {
        sleep(most.mul_f64(self.random.random())).await;
    }

    /// Text that no other request contains, so that a check finds this request in the log. Dots fill it up.
    pub fn unique(&mut self, bytes: usize) -> Bytes {
        // No two reads of the clock are equal.
        let mut text = system::now().as_nanos().to_string().into_bytes();
        text.resize(text.len().max(bytes), b'.');
        text.into()
    }

    /// Makes a call, and records it in the history.
    pub async fn call<M: Method<Response: Clone>>(&mut self, request: M) -> Result<M::Response> {
        let member = self.member;
        let sent = system::now();
        let mut answer = self.send(M::PATH, request.clone()).await;
        let journal = &self.cluster.journal;
        if let Ok(response) = &mut answer {
            journal.open().count("answered requests");
            if let Some(header) = M::header(response).filter(|header| header.revision > 0) {
                self.revision = header.revision;
            }
        }
        let ended = system::now();
        let call = Call {
            member,
            sent,
            ended,
            request,
            answer: answer.clone(),
        };
        journal.open().history.add(call);
        if let Err(error) = &answer {
            self.recover(error).await;
        }
        answer
    }

    /// The deadline of the next call. An unlucky one is late, or loses its connection soon.
    pub async fn next_timeout(&mut self) -> Duration {
        let mut time_max = self.timeout;
        match self.random.random_range(0..UNLUCKY) {
            0 if self.is_unlucky => self.rest(UNLUCKY_MAX).await,
            1 if self.is_unlucky => {
                time_max = UNLUCKY_MAX.mul_f64(self.random.random::<f64>().powi(3))
            }
            _ => {}
        }
        time_max
    }

    /// Makes a call without a record.
    pub async fn send<A>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<A>
    where
        A: Message + Default + 'static,
    {
        let time_max = self.next_timeout().await;
        let is_graceful = self.cluster.settings.graceful;
        let mut answers = self.open(move |connection, _| async move {
            let member = connection.lock().clone();
            // Measured on the member, because its thread may have been stalled since the request was sent.
            let arrived = system::now();
            let response: A = match path {
                LeaseKeepAliveRequest::PATH => member
                    .stream(path, request)
                    .next()
                    .await
                    .ok_or(ServerError::Stopped)??,
                _ => match member.call(path, request).await {
                    Err(ServerError::Stopped)
                        if is_graceful && system::now() - arrived < REJECTION_MAX =>
                    {
                        return Err(ServerError::Other(NO_CONNECTION.into()));
                    }
                    response => response?,
                },
            };
            Ok(response.encode_to_vec())
        })?;
        let answer = timeout(time_max, answers.next()).await;
        answer.unwrap_or(Err(ServerError::DeadlineExceeded))
    }

    /// Begins a call at the present member; see [`Member::call`].
    pub fn open<F>(
        &self,
        call: impl FnOnce(Connection, Sender<Result<Vec<u8>>>) -> F + Send + 'static,
    ) -> Result<Answers>
    where
        F: Future<Output = Result<Vec<u8>>> + Send + 'static,
    {
        let member = self
            .cluster
            .member(self.member)
            .filter(|member| member.is_ready());
        let member = member.ok_or_else(|| ServerError::Other(NO_CONNECTION.into()))?;
        let channel = member.call(call);
        Ok(Answers { member, channel })
    }

    /// After an error, logs in again or turns to another member.
    pub async fn recover(&mut self, error: &ServerError) {
        // Watches, locks and elections have only the text.
        let is = |known: ApplyError| error.to_string().contains(&known.to_string());
        let needs_login = is(ApplyError::UserEmpty) || is(ApplyError::InvalidAuthToken);
        if !(needs_login && self.log_in().await.is_ok()) {
            match self.goes_in_order {
                true => self.next_member(),
                false => self.change_member(),
            }
            sleep(self.backoff).await;
        }
    }

    /// Gets a new token for the calls to the present member.
    pub async fn log_in(&mut self) -> Result<()> {
        let mut answers = self.open(|connection, _| async move {
            let member = connection.lock().clone();
            *connection.lock() = member.log_in(ROOT, ROOT).await?;
            Ok(Vec::new())
        })?;
        let answer = timeout(self.timeout, answers.next::<()>()).await;
        answer.unwrap_or(Err(ServerError::DeadlineExceeded))?;
        self.cluster.journal.open().count("logins");
        Ok(())
    }
}
