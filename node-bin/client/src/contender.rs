//! Locks and elections. [`contest`] has their rules, so other clients of etcd take part under the same name.
//!
//! Invariant: it is a contender's turn only after a read has shown that its key exists and is the oldest, and only while its
//! lease is certain to exist.

use std::collections::VecDeque;

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{RangeRequest, ResponseHeader, TxnResponse, WatchCreateRequest},
    mvccpb::{Event, KeyValue, event::EventType},
    v3electionpb::LeaderKey,
};

use crate::{
    Client, Error, Lease, Result, Watch,
    contest::{self, Entry, Place},
    retry::Backoff,
};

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
}

impl Client {
    /// Waits for a lock. If this process dies, the lock is free after `ttl` seconds. Cancel-safe: a call that is dropped
    /// or fails leaves the queue in the background.
    ///
    /// # Errors
    /// As [`Contender::turn`].
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: i64) -> Result<Contender> {
        let contender = self.contend(name, Bytes::new(), ttl).await?;
        contender.turn().await?;
        Ok(contender)
    }

    /// Takes a lock if it is free; `None` if another contender holds it or waits for it. Cancel-safe, as [`lock`](Self::lock).
    ///
    /// # Errors
    /// As [`call`](Self::call), or `Expired`.
    pub async fn try_lock(&self, name: impl AsRef<[u8]>, ttl: i64) -> Result<Option<Contender>> {
        let name = Bytes::copy_from_slice(name.as_ref());
        let lease = self.contender_lease(ttl).await?;
        let entered = self.call(Entry::request_if_free(&name, lease.id())).await?;
        if !entered.succeeded {
            return lease.revoke().await.map(|()| None);
        }
        let contender = self.contender(name, lease, entered);
        contender.begin_turn().map(|()| Some(contender))
    }

    /// Joins the queue for a lock or an election. Observers see `value` when it is this contender's turn. Cancel-safe, as
    /// [`lock`](Self::lock).
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn contend(
        &self,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: i64,
    ) -> Result<Contender> {
        let (name, lease) = (name.into(), self.contender_lease(ttl).await?);
        let entered = self
            .call(Entry::request(&name, lease.id(), value.into()))
            .await?;
        Ok(self.contender(name, lease, entered))
    }

    /// A lease that is revoked if it is dropped. A put that is under way is then either deleted or refused.
    async fn contender_lease(&self, ttl: i64) -> Result<Lease> {
        let lease = self.lease(ttl).await?;
        lease.set_revokes_on_drop(true);
        Ok(lease)
    }

    fn contender(&self, name: Bytes, lease: Lease, entered: TxnResponse) -> Contender {
        Contender {
            client: self.clone(),
            own: Entry::read(name, lease.id(), entered).own,
            lease,
        }
    }

    /// Follows the winners of an election.
    pub fn observe(&self, name: impl Into<Bytes>) -> Observer {
        Observer {
            client: self.clone(),
            name: name.into(),
            term: None,
        }
    }
}

impl Contender {
    /// Its key. A write that compares the key's creation with `rev` is applied only while the lock is held.
    pub fn key(&self) -> &LeaderKey {
        &self.own
    }

    /// Waits until no older contender is left, and returns the revision at which that was so. Cancel-safe.
    ///
    /// # Errors
    /// `Expired`, or the cluster's refusal. Trouble with members is waited out as long as the lease lasts.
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
        Ok(())
    }

    /// Returns the revision if it is this contender's turn. Otherwise waits until that may have changed.
    async fn look(&self) -> Result<Option<i64>> {
        match Place::read(self.client.call(Place::request(&self.own)).await?) {
            Place::First(header) => Ok(Some(header.unwrap_or_default().revision)),
            Place::Behind(older) => deleted(&self.client, older).await.map(|()| None),
            Place::Lost => Err(Error::Expired),
        }
    }

    /// Resolves when another one may have the lock, because the lease has ended or the key is gone. Cancel-safe.
    pub async fn lost(&self) {
        let gone = async {
            let mut backoff = Backoff::new();
            while self.may_be_there().await.unwrap_or(true) {
                backoff.pause().await;
            }
        };
        tokio::select! {
            () = self.lease.ended() => {}
            () = gone => {}
        }
    }

    /// Returns false if the key is gone. Otherwise waits until that may have changed.
    async fn may_be_there(&self) -> Result<bool> {
        let key = self.own.key.clone();
        let found = self
            .client
            .call(RangeRequest {
                key: key.clone(),
                ..Default::default()
            })
            .await?;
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
        deleted(&self.client, request).await.map(|()| true)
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

    /// Frees the lock, resigns, or leaves the queue. If the call is dropped after it has begun, it goes on in the
    /// background.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn leave(self) -> Result<()> {
        self.lease.revoke().await
    }
}

/// Waits until a watched key is deleted, or the watch is compacted.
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

/// The next events; `None` if they are compacted. A watch that is refused is an error: it would be refused again.
async fn changes(watch: &mut Watch) -> Result<Option<(ResponseHeader, Vec<Event>)>> {
    match watch.next().await {
        Ok(response) => Ok(Some((response.header.unwrap_or_default(), response.events))),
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
    /// As [`Watch::next`].
    pub async fn next(&mut self) -> Result<(ResponseHeader, KeyValue)> {
        loop {
            let Some(term) = &mut self.term else {
                let found = self.client.call(contest::owner(&self.name)).await?;
                let leader = found.kvs.into_iter().next();
                let request = contest::observation(&self.name, leader.as_ref(), found.header);
                self.term = Some(Term {
                    watch: Watch::failing(&self.client, request),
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
