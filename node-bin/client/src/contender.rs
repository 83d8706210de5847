//! Locks and leader elections, with fencing. [`contest`] has their rules, so other clients of etcd can take part.
//!
//! Invariant: it is a contender's turn only after a read has shown that its key exists and is the oldest, and only while its
//! lease is certain to exist.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{Compare, LeaseTimeToLiveRequest, ResponseHeader, WatchCreateRequest},
    mvccpb::{Event, KeyValue, event::EventType},
    v3electionpb::LeaderKey,
};
use tokio::time::timeout;

use crate::{
    Client, Error, Lease, Result, Watch,
    contest::{self, Entry, Place},
    operations::{created_at, range},
    retry::Backoff,
};

/// [`Contender::lost`] reads its key this often, because a watch at a member that hangs reports nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A place in the queue of a lock or an election.
///
/// Dropped before [`turn`](Contender::turn) has returned, it leaves the queue in the background. Dropped later, it keeps the
/// lock until its lease has ended, because work under the lock may go on. Call [`leave`](Contender::leave) instead.
#[derive(Debug)]
#[must_use = "the lock is renewed only until this is dropped; call `leave` to free it"]
pub struct Contender {
    client: Client,
    lease: Lease,
    own: LeaderKey,
    has_had_turn: AtomicBool,
}

impl Client {
    /// Waits for a lock. If this process dies, the lock is free after `ttl` seconds. Cancel-safe: a call that is dropped
    /// or fails leaves the queue in the background.
    ///
    /// A name claims all keys below `name/`, as in Go's client. Any key there counts as a contender: `lock("jobs")` waits
    /// for as long as the plain key `jobs/1` exists, or the lock `jobs/a` is held.
    ///
    /// # Errors
    /// As [`contend`](Self::contend) and [`Contender::turn`].
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: i64) -> Result<Contender> {
        let contender = self.contend(name, Bytes::new(), ttl).await?;
        contender.turn().await?;
        Ok(contender)
    }

    /// Takes a lock if it is free; `None` if another contender holds it or waits for it. It claims `name/` and is
    /// cancel-safe, as [`lock`](Self::lock).
    ///
    /// # Errors
    /// As [`contend`](Self::contend).
    pub async fn try_lock(&self, name: impl AsRef<[u8]>, ttl: i64) -> Result<Option<Contender>> {
        let name = Bytes::copy_from_slice(name.as_ref());
        let lease = self.contender_lease(ttl).await?;
        let enter = || self.call(Entry::request_if_free(&name, lease.id()));
        let entered = self.wait_out(enter).await?;
        let (was_free, entry) = (entered.succeeded, Entry::read(name, lease.id(), entered));
        // An attempt whose answer was lost may have created the key.
        if !was_free && entry.found.is_none() {
            return lease.revoke().await.map(|()| None);
        }
        let contender = self.contender(lease, entry);
        contender.begin_turn().map(|()| Some(contender))
    }

    /// Joins the queue for a lock or an election. Observers see `value` when it is this contender's turn. It claims `name/`
    /// and is cancel-safe, as [`lock`](Self::lock).
    ///
    /// # Errors
    /// As [`call`](Self::call), or `Expired`. While a member can be reached, a step that fails with a
    /// [transient](Error::is_transient) error is repeated for 30 s. That outlasts a leader change.
    pub async fn contend(
        &self,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Contender> {
        let (name, lease) = (name.into(), self.contender_lease(ttl).await?);
        let request = Entry::request(&name, lease.id(), value.into());
        let entered = self.wait_out(|| self.call(request.clone())).await?;
        let entry = Entry::read(name, lease.id(), entered);
        Ok(self.contender(lease, entry))
    }

    /// A lease that is revoked if it is dropped. A put that is under way is then either deleted or refused.
    async fn contender_lease(&self, ttl: i64) -> Result<Lease> {
        // A lease whose answer was lost has no key, and expires.
        let lease = self.wait_out(|| self.lease(ttl)).await?;
        lease.set_revokes_on_drop(true);
        Ok(lease)
    }

    fn contender(&self, lease: Lease, entry: Entry) -> Contender {
        Contender {
            client: self.clone(),
            own: entry.own,
            has_had_turn: AtomicBool::new(false),
            lease,
        }
    }

    /// Follows the winners of an election.
    pub fn observe(&self, name: impl Into<Bytes>) -> Observer {
        Observer {
            client: self.clone(),
            name: name.into(),
            term: None,
            winner: None,
        }
    }
}

impl Contender {
    /// Its key, which also exists while it waits. After [`turn`](Self::turn), a write that compares the key's creation with
    /// `rev` is applied only while the lock is held. [`Txn::if_held`](crate::Txn::if_held) is safe at any time.
    pub fn key(&self) -> &LeaderKey {
        &self.own
    }

    /// The conditions under which it holds the lock.
    pub(crate) fn fence(&self) -> impl Iterator<Item = Compare> {
        // This one reads the whole queue. After the turn it always holds, because new keys are younger.
        let is_first = (!self.has_had_turn.load(Relaxed)).then(|| contest::none_older(&self.own));
        is_first
            .into_iter()
            .chain([created_at(&self.own.key, self.own.rev)])
    }

    /// Waits until no older contender is left, and returns the revision at which that was so. Cancel-safe.
    ///
    /// # Errors
    /// `Expired` if the lease ends or the key is deleted, or the cluster's refusal. Trouble with members is waited out as
    /// long as the lease lasts.
    pub async fn turn(&self) -> Result<i64> {
        let waiting = async {
            let mut backoff = Backoff::new();
            loop {
                match self.look().await {
                    Ok(Some(revision)) => return Ok(revision),
                    Ok(None) => {}
                    Err(error) if error.is_transient() => backoff.pause().await,
                    Err(error) => return Err(error),
                }
            }
        };
        let revision = tokio::select! {
            revision = waiting => revision?,
            () = self.lease.ended() => return Err(Error::Expired),
        };
        self.begin_turn().map(|()| revision)
    }

    fn begin_turn(&self) -> Result<()> {
        // After a pause of this process, the answer may be older than the end of the lease.
        if self.lease.has_ended() {
            return Err(Error::Expired);
        }
        self.lease.set_revokes_on_drop(false);
        self.has_had_turn.store(true, Relaxed);
        Ok(())
    }

    /// Returns the revision if it is this contender's turn. Otherwise waits until that may have changed.
    async fn look(&self) -> Result<Option<i64>> {
        match Place::read(self.client.call(Place::request(&self.own)).await?) {
            Place::First(header) => Ok(Some(header.unwrap_or_default().revision)),
            Place::Behind(older) => {
                let own = WatchCreateRequest {
                    key: self.own.key.clone(),
                    ..older.clone()
                };
                tokio::select! {
                    gone = deleted(&self.client, older) => gone.map(|()| None),
                    gone = deleted(&self.client, own) => gone.map(|()| None),
                }
            }
            Place::Lost => Err(Error::Expired),
        }
    }

    /// Resolves when another one may have the lock, because the lease has ended or the key is gone. Cancel-safe.
    ///
    /// It resolves before the lease expires in the cluster. If another client deletes the key or revokes the lease, it
    /// resolves afterwards, when the next contender may hold the lock already. That is usually at once. If the member hangs,
    /// it takes 5 s and the client's timeout. If no member answers, it takes the rest of the lease's time. Guard writes
    /// with [`Txn::if_held`](crate::Txn::if_held).
    pub async fn lost(&self) {
        let gone = async {
            let mut backoff = Backoff::new();
            while self.watch_own_key().await.unwrap_or(true) {
                backoff.pause().await;
            }
        };
        tokio::select! {
            () = self.lease.ended() => {}
            () = gone => {}
        }
    }

    /// Returns false if the key is gone. Otherwise waits until that may have changed.
    async fn watch_own_key(&self) -> Result<bool> {
        let key = self.own.key.clone();
        let found = match self.client.call(range(key.clone())).await {
            Err(error) if !error.is_transient() => return self.find_key_in_lease().await,
            found => found?,
        };
        if found
            .kvs
            .first()
            .is_none_or(|own| own.create_revision != self.own.rev)
        {
            return Ok(false);
        }
        let start_revision = found.header.unwrap_or_default().revision + 1;
        let request = WatchCreateRequest {
            key,
            start_revision,
            ..Default::default()
        };
        let watched = timeout(CHECK_INTERVAL, deleted(&self.client, request)).await;
        watched.unwrap_or(Ok(())).map(|()| true)
    }

    /// Whether the lease still has the key. A user who may no longer read the key gets an answer once it is gone.
    async fn find_key_in_lease(&self) -> Result<bool> {
        let request = LeaseTimeToLiveRequest {
            id: self.lease.id(),
            keys: true,
        };
        Ok(self
            .client
            .call(request)
            .await?
            .keys
            .contains(&self.own.key))
    }

    /// Changes the value that observers see.
    ///
    /// # Errors
    /// `Expired`, or as [`Client::call`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<()> {
        let done = self
            .client
            .call(contest::proclamation(&self.own, value.into()));
        done.await?.succeeded.then_some(()).ok_or(Error::Expired)
    }

    /// Frees the lock, resigns, or leaves the queue. If the call is dropped after it has begun, or fails, a task goes on
    /// trying for the lease's time to live.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn leave(self) -> Result<()> {
        self.lease.revoke().await
    }
}

/// Waits until a watched key is deleted, or the watch has missed events.
async fn deleted(client: &Client, request: WatchCreateRequest) -> Result<()> {
    let mut watch = Watch::failing(client, request);
    while let Some((_, events)) = changes(&mut watch).await? {
        if events
            .iter()
            .any(|event| event.r#type() == EventType::Delete)
        {
            break;
        }
    }
    Ok(())
}

/// The next events; `None` if they are compacted or the cluster has diverged. A watch that is refused is an error: it
/// would be refused again.
async fn changes(watch: &mut Watch) -> Result<Option<(ResponseHeader, Vec<Event>)>> {
    match watch.next().await {
        Ok(response) => Ok(Some((response.header.unwrap_or_default(), response.events))),
        Err(Error::Diverged(_)) => Ok(None),
        Err(error) if error.is_compacted() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Follows the winners of an election.
#[derive(Debug)]
#[must_use = "only `next` observes"]
pub struct Observer {
    client: Client,
    name: Bytes,
    term: Option<Term>,
    /// What `next` has returned last.
    winner: Option<KeyValue>,
}

/// The time of one winner, or that without a candidate.
#[derive(Debug)]
struct Term {
    watch: Watch,
    is_led: bool,
    unread: VecDeque<(ResponseHeader, Event)>,
}

impl Observer {
    /// The current winner, and later each new winner or value. Waits while there is no candidate. Cancel-safe.
    ///
    /// # Errors
    /// As [`Watch::next`]. After a compaction or a restore, it reads the winner again instead of failing.
    pub async fn next(&mut self) -> Result<(ResponseHeader, KeyValue)> {
        loop {
            let (header, winner) = self.read().await?;
            if self.winner.as_ref() != Some(&winner) {
                self.winner = Some(winner.clone());
                return Ok((header, winner));
            }
        }
    }

    /// As [`next`](Self::next), but repeats the winner when the watch has missed events.
    async fn read(&mut self) -> Result<(ResponseHeader, KeyValue)> {
        loop {
            let Some(term) = &mut self.term else {
                let found = self.client.call(contest::owner(&self.name)).await?;
                let leader = found.kvs.into_iter().next();
                let request = contest::observation(&self.name, leader.as_ref(), found.header);
                let mut watch = Watch::failing(&self.client, request);
                watch.see(found.header);
                self.term = Some(Term {
                    watch,
                    is_led: leader.is_some(),
                    unread: VecDeque::new(),
                });
                match leader {
                    Some(leader) => return Ok((found.header.unwrap_or_default(), leader)),
                    None => continue,
                }
            };
            match term.unread.pop_front() {
                Some((header, event)) if term.is_led && event.r#type() == EventType::Put => {
                    return Ok((header, event.kv.unwrap_or_default()));
                }
                // The first candidate, or the end of the term.
                Some(_) => self.term = None,
                None => match changes(&mut term.watch).await? {
                    Some((header, events)) => {
                        term.unread = events.into_iter().map(|event| (header, event)).collect();
                    }
                    None => self.term = None,
                },
            }
        }
    }
}
