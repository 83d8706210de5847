//! Distributed locks and leader election, with fencing. They follow etcd's protocol (see [`concurrency`]), so they
//! interoperate with other etcd clients.
//!
//! Invariant: a contender holds the lock only after a read has shown that its key exists and is the oldest, and only
//! for as long as its lease cannot have expired.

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
    concurrency::{self, Entry, QueuePosition},
    operations::{created_at, range},
    retry::Backoff,
};

/// How often [`Contender::lost`] re-reads its key, because a watch on a hung member reports nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A participant in a lock or an election, either waiting in the queue or holding the lock.
///
/// If it is dropped before [`acquire`](Contender::acquire) returns, it leaves the queue in the background. If it is dropped
/// after that, the lock stays held until the lease expires, because work under the lock may still be in progress. Call
/// [`leave`](Contender::leave) to release the lock promptly.
#[derive(Debug)]
#[must_use = "the lock is renewed only until this is dropped; call `leave` to free it"]
pub struct Contender {
    client: Client,
    lease: Lease,
    leader_key: LeaderKey,
    has_acquired: AtomicBool,
}

impl Client {
    /// Acquires a lock, waiting until it is free. If this process dies, the lock is released after `ttl` seconds. This
    /// method is cancel-safe: if it is canceled or fails, the contender leaves the queue in the background.
    ///
    /// As in etcd's Go client, a lock uses all keys under `name/`, and any key there counts as a contender. For
    /// example, `lock("jobs")` waits as long as an ordinary key `jobs/1` exists or the lock `jobs/a` is held.
    ///
    /// # Errors
    /// Same as [`contend`](Self::contend) and [`Contender::acquire`].
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: i64) -> Result<Contender> {
        let contender = self.contend(name, Bytes::new(), ttl).await?;
        contender.acquire().await?;
        Ok(contender)
    }

    /// Acquires a lock if it is free. Returns `None` if another contender holds it or is waiting for it. Like
    /// [`lock`](Self::lock), it uses all keys under `name/` and is cancel-safe.
    ///
    /// # Errors
    /// Same as [`contend`](Self::contend).
    pub async fn try_lock(&self, name: impl AsRef<[u8]>, ttl: i64) -> Result<Option<Contender>> {
        let name = Bytes::copy_from_slice(name.as_ref());
        let lease = self.contender_lease(ttl).await?;
        let enqueue = || self.call(Entry::request_if_free(&name, lease.id()));
        let response = self.retry_transient(enqueue).await?;
        let was_free = response.succeeded;
        let entry = Entry::read(name, lease.id(), response);
        // An earlier attempt whose response was lost may have created the key.
        if !was_free && entry.found.is_none() {
            return lease.revoke().await.map(|()| None);
        }
        let contender = self.contender(lease, entry);
        contender.mark_acquired().map(|()| Some(contender))
    }

    /// Joins the queue for a lock or an election. Observers see `value` once this contender becomes the leader. Like
    /// [`lock`](Self::lock), it uses all keys under `name/` and is cancel-safe.
    ///
    /// # Errors
    /// Returns `Expired` or any error of [`call`](Self::call). As long as a member is reachable,
    /// [transient](Error::is_transient) errors are retried for 30 s, which is long enough to ride out a leader change.
    pub async fn contend(
        &self,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Contender> {
        let name = name.into();
        let lease = self.contender_lease(ttl).await?;
        let request = Entry::request(&name, lease.id(), value.into());
        let response = self.retry_transient(|| self.call(request.clone())).await?;
        let entry = Entry::read(name, lease.id(), response);
        Ok(self.contender(lease, entry))
    }

    /// Grants a lease that is revoked on drop. If the put of the contender's key is still in flight at that point,
    /// either the put is rejected or the revocation deletes the key.
    async fn contender_lease(&self, ttl: i64) -> Result<Lease> {
        // Retrying is harmless: a lease whose grant response was lost has no keys and simply expires.
        let lease = self.retry_transient(|| self.lease(ttl)).await?;
        lease.set_revokes_on_drop(true);
        Ok(lease)
    }

    fn contender(&self, lease: Lease, entry: Entry) -> Contender {
        Contender {
            client: self.clone(),
            leader_key: entry.own,
            has_acquired: AtomicBool::new(false),
            lease,
        }
    }

    /// Observes the leader of an election.
    pub fn observe(&self, name: impl Into<Bytes>) -> Observer {
        Observer {
            client: self.clone(),
            name: name.into(),
            term: None,
            last_leader: None,
        }
    }
}

impl Contender {
    /// Returns the contender's key, which exists even while the contender is waiting. Once [`acquire`](Self::acquire) has
    /// returned, you can fence a write by comparing the key's create revision with `rev`: the write is then applied
    /// only while the lock is held. [`Txn::if_held`](crate::Txn::if_held) is safe to use even before that.
    pub fn key(&self) -> &LeaderKey {
        &self.leader_key
    }

    /// Returns the comparisons that are true only while this contender holds the lock.
    pub(crate) fn fence(&self) -> impl Iterator<Item = Compare> {
        // This comparison reads the whole queue. It can be skipped once the lock is acquired, because later keys always
        // have a higher create revision.
        let first_in_queue = (!self.has_acquired.load(Relaxed))
            .then(|| concurrency::no_older_contender(&self.leader_key));
        first_in_queue
            .into_iter()
            .chain([created_at(&self.leader_key.key, self.leader_key.rev)])
    }

    /// Waits until this contender acquires the lock or wins the election, that is, until no older contender remains.
    /// Returns the revision at which this was observed. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns `Expired` if the lease expires or the key is deleted, or the cluster's error if it rejects a request.
    /// Transient errors are retried for as long as the lease is alive.
    pub async fn acquire(&self) -> Result<i64> {
        let wait_until_first = async {
            let mut backoff = Backoff::new();
            loop {
                match self.check_position().await {
                    Ok(Some(revision)) => return Ok(revision),
                    Ok(None) => {}
                    Err(error) if error.is_transient() => backoff.wait().await,
                    Err(error) => return Err(error),
                }
            }
        };
        let revision = tokio::select! {
            revision = wait_until_first => revision?,
            () = self.lease.expired() => return Err(Error::Expired),
        };
        self.mark_acquired().map(|()| revision)
    }

    fn mark_acquired(&self) -> Result<()> {
        // If this process was paused, the lease may have expired since the response was sent.
        if self.lease.is_expired() {
            return Err(Error::Expired);
        }
        self.lease.set_revokes_on_drop(false);
        self.has_acquired.store(true, Relaxed);
        Ok(())
    }

    /// Returns the revision if this contender is first in the queue. Otherwise waits until the queue may have changed.
    async fn check_position(&self) -> Result<Option<i64>> {
        match QueuePosition::read(
            self.client
                .call(QueuePosition::request(&self.leader_key))
                .await?,
        ) {
            QueuePosition::First(header) => Ok(Some(header.unwrap_or_default().revision)),
            QueuePosition::Behind(predecessor) => {
                let own_key_watch = WatchCreateRequest {
                    key: self.leader_key.key.clone(),
                    ..predecessor.clone()
                };
                tokio::select! {
                    result = wait_for_delete(&self.client, predecessor) => result.map(|()| None),
                    result = wait_for_delete(&self.client, own_key_watch) => result.map(|()| None),
                }
            }
            QueuePosition::Lost => Err(Error::Expired),
        }
    }

    /// Resolves when the lock may have been lost, because the lease has ended or the key is gone. This method is
    /// cancel-safe.
    ///
    /// If the lease cannot be renewed, this resolves before the lease expires in the cluster.
    ///
    /// If another client deletes the key or revokes the lease, this resolves only afterwards, by which time the next
    /// contender may already hold the lock. Such a loss is usually detected immediately. If the member hangs, detection
    /// takes 5 s plus the client's timeout. If no member responds, it takes the rest of the lease's TTL. Use
    /// [`Txn::if_held`](crate::Txn::if_held) to fence writes.
    pub async fn lost(&self) {
        let key_deleted = async {
            let mut backoff = Backoff::new();
            while self.watch_own_key().await.unwrap_or(true) {
                backoff.wait().await;
            }
        };
        tokio::select! {
            () = self.lease.expired() => {}
            () = key_deleted => {}
        }
    }

    /// Returns false if the contender's key is gone. Otherwise waits until the key should be checked again, and returns
    /// true.
    async fn watch_own_key(&self) -> Result<bool> {
        let key = self.leader_key.key.clone();
        let response = match self.client.call(range(key.clone())).await {
            Err(error) if !error.is_transient() => return self.find_key_in_lease().await,
            response => response?,
        };
        if response
            .kvs
            .first()
            .is_none_or(|kv| kv.create_revision != self.leader_key.rev)
        {
            return Ok(false);
        }
        let start_revision = response.header.unwrap_or_default().revision + 1;
        let request = WatchCreateRequest {
            key,
            start_revision,
            ..Default::default()
        };
        let result = timeout(CHECK_INTERVAL, wait_for_delete(&self.client, request)).await;
        result.unwrap_or(Ok(())).map(|()| true)
    }

    /// Checks whether the contender's key is still attached to the lease. Unlike a read, this can detect that the key
    /// is gone even if the user has lost permission to read it.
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
            .contains(&self.leader_key.key))
    }

    /// Changes the value that observers see.
    ///
    /// # Errors
    /// Returns `Expired` or any error of [`Client::call`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<()> {
        let txn = self.client.call(concurrency::proclaim_request(
            &self.leader_key,
            value.into(),
        ));
        txn.await?.succeeded.ok_or(Error::Expired)
    }

    /// Releases the lock, resigns leadership, or leaves the queue. If this fails or is canceled after it has started,
    /// a background task keeps retrying for up to the lease's TTL.
    ///
    /// # Errors
    /// Same as [`Client::call`].
    pub async fn leave(self) -> Result<()> {
        self.lease.revoke().await
    }
}

/// Waits until a watched key is deleted or the watch has missed events.
async fn wait_for_delete(client: &Client, request: WatchCreateRequest) -> Result<()> {
    let mut watch = Watch::fail_on_cancel(client, request);
    while let Some((_, events)) = next_events(&mut watch).await? {
        if events
            .iter()
            .any(|event| event.r#type() == EventType::Delete)
        {
            break;
        }
    }
    Ok(())
}

/// Returns the next events, or `None` if they have been compacted or the cluster has diverged. A rejected watch is an
/// error, because a retry would be rejected too.
async fn next_events(watch: &mut Watch) -> Result<Option<(ResponseHeader, Vec<Event>)>> {
    match watch.next().await {
        Ok(response) => Ok(Some((response.header.unwrap_or_default(), response.events))),
        Err(Error::Diverged(_)) => Ok(None),
        Err(error) if error.is_compacted() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reports the leader of an election as it changes.
#[derive(Debug)]
#[must_use = "only `next` observes"]
pub struct Observer {
    client: Client,
    name: Bytes,
    term: Option<Term>,
    /// The leader that `next` last returned.
    last_leader: Option<KeyValue>,
}

/// The period during which one candidate leads, or during which there is no candidate.
#[derive(Debug)]
struct Term {
    watch: Watch,
    has_leader: bool,
    pending_events: VecDeque<(ResponseHeader, Event)>,
}

impl Observer {
    /// Returns the current leader on the first call. Later calls wait until the leader or its value changes. If there
    /// is no candidate, this waits for one. This method is cancel-safe.
    ///
    /// # Errors
    /// Same as [`Watch::next`], except that after a compaction or a restore, this method re-reads the leader instead of
    /// failing.
    pub async fn next(&mut self) -> Result<(ResponseHeader, KeyValue)> {
        loop {
            let (header, leader) = self.read().await?;
            if self.last_leader.as_ref() != Some(&leader) {
                self.last_leader = Some(leader.clone());
                return Ok((header, leader));
            }
        }
    }

    /// Like [`next`](Self::next), but may return the same leader again after the watch has missed events.
    async fn read(&mut self) -> Result<(ResponseHeader, KeyValue)> {
        loop {
            let Some(term) = &mut self.term else {
                let response = self.client.call(concurrency::owner(&self.name)).await?;
                let leader = response.kvs.into_iter().next();
                let request =
                    concurrency::observe_request(&self.name, leader.as_ref(), response.header);
                let mut watch = Watch::fail_on_cancel(&self.client, request);
                watch.observe_header(response.header);
                self.term = Some(Term {
                    watch,
                    has_leader: leader.is_some(),
                    pending_events: VecDeque::new(),
                });
                match leader {
                    Some(leader) => return Ok((response.header.unwrap_or_default(), leader)),
                    None => continue,
                }
            };
            match term.pending_events.pop_front() {
                Some((header, event)) if term.has_leader && event.r#type() == EventType::Put => {
                    return Ok((header, event.kv.unwrap_or_default()));
                }
                // Either the first candidate has arrived or the leader is gone.
                Some(_) => self.term = None,
                None => match next_events(&mut term.watch).await? {
                    Some((header, events)) => {
                        term.pending_events =
                            events.into_iter().map(|event| (header, event)).collect();
                    }
                    None => self.term = None,
                },
            }
        }
    }
}
