//! A lease that is renewed in the background (keep-alive).
//!
//! Invariant: its time counts from the moment at which a renewal was sent. So it ends here no later than it expires in the
//! cluster.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use kvstore_pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep_until, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Client, Code, Error, Result,
    keep_alive::{KeepAliveStream, for_renewal, time_to_live},
    retry::Backoff,
};

/// Renewals within the time to live. Each can leave a member that does not answer.
const RENEWALS: u32 = 3;
/// Longest wait for one member during a revocation in the background.
const REVOKE_ATTEMPT_MAX: Duration = Duration::from_secs(5);
const NOT_FOUND: &str = "etcdserver: requested lease not found";

/// A lease that is renewed until it is dropped. Its keys then remain for the rest of its time, unless it is
/// [revoked](Lease::revoke).
#[derive(Debug)]
#[must_use = "it is renewed only until it is dropped"]
pub struct Lease {
    client: Client,
    id: i64,
    ttl: i64,
    /// Until when it cannot expire.
    end: watch::Receiver<Instant>,
    _renewals: AbortOnDropHandle<()>,
    revokes_on_drop: AtomicBool,
    /// It may be dropped on any thread.
    runtime: Handle,
}

impl Client {
    /// Creates a lease of at least this many seconds, and keeps it alive. If the call is dropped, a lease without keys may
    /// remain for that time.
    ///
    /// # Errors
    /// As [`call`](Self::call), or `Expired` if the answer took longer than the lease lasts.
    pub async fn lease(&self, ttl: i64) -> Result<Lease> {
        let mut asked = Instant::now();
        let granted = self.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        // Earlier attempts may have taken all of its time, as far as this client can tell.
        if asked.elapsed() > Lease::interval(granted.ttl) {
            asked = Instant::now();
            if self.renew(granted.id, granted.ttl).await?.ttl <= 0 {
                return Err(Error::Expired);
            }
        }
        let (ends, end) = watch::channel(asked + time_to_live(granted.ttl));
        let renewals = keep_alive(self.clone(), granted.id, granted.ttl, ends);
        Ok(Lease {
            client: self.clone(),
            id: granted.id,
            ttl: granted.ttl,
            end,
            _renewals: AbortOnDropHandle::new(tokio::spawn(renewals)),
            revokes_on_drop: AtomicBool::new(false),
            runtime: Handle::current(),
        })
    }

    /// Renews a lease once. The answer has no `ttl` if the lease has ended. `ttl` is its last known number of seconds, or 0:
    /// a member that hangs is left in time for the lease.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn renew(&self, id: i64, ttl: i64) -> Result<LeaseKeepAliveResponse> {
        let request = LeaseKeepAliveRequest { id };
        for_renewal(self, ttl).call(request).await
    }

    /// As [`renew`](Self::renew), for a series of renewals. With one endpoint, they share a stream.
    #[doc(hidden)]
    pub async fn renew_on(
        &self,
        stream: &mut KeepAliveStream,
        id: i64,
        ttl: i64,
    ) -> Result<LeaseKeepAliveResponse> {
        if self.has_other_members() {
            *stream = KeepAliveStream::default();
            return self.renew(id, ttl).await;
        }
        stream.begin([id]);
        stream.next(self, ttl).await
    }
}

impl Lease {
    /// Time between two renewals of a lease of this many seconds.
    pub fn interval(ttl: i64) -> Duration {
        time_to_live(ttl) / RENEWALS
    }

    /// Its id, for the `lease` of a put.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Whether it may have ended: it could not be renewed in time, or a renewal did not find it. That is final.
    ///
    /// This is true before the lease expires in the cluster. A revocation by another client shows only at the next
    /// renewal: after up to a third of the lease's time, or all of it if no member answers.
    pub fn has_ended(&self) -> bool {
        *self.end.borrow() <= Instant::now()
    }

    /// Resolves when it [has ended](Self::has_ended). Cancel-safe.
    pub async fn ended(&self) {
        let mut end = self.end.clone();
        while !self.has_ended() {
            let until = *end.borrow_and_update();
            tokio::select! {
                () = sleep_until(until) => {}
                Ok(()) = end.changed() => {}
            }
        }
    }

    /// Ends the lease, and deletes its keys. One that has ended already is no error. If the call is dropped after it has
    /// begun, or fails, a task goes on trying for the lease's time to live.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn revoke(self) -> Result<()> {
        self.set_revokes_on_drop(true);
        revoke(&self.client, self.id).await?;
        self.set_revokes_on_drop(false);
        Ok(())
    }

    pub(crate) fn set_revokes_on_drop(&self, revokes: bool) {
        self.revokes_on_drop.store(revokes, Relaxed);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if *self.revokes_on_drop.get_mut() {
            // After this time the lease has expired, unless a new leader has extended it.
            let limit = time_to_live(self.ttl).max(self.client.timeout.min(REVOKE_ATTEMPT_MAX));
            let revocation = keep_revoking(self.client.clone(), self.id, self.ttl);
            self.runtime
                .spawn(async move { timeout(limit, revocation).await });
        }
    }
}

/// Tries until the lease is gone, or the user is refused.
async fn keep_revoking(mut client: Client, id: i64, ttl: i64) {
    client.attempt_timeout = Lease::interval(ttl).min(REVOKE_ATTEMPT_MAX);
    let mut backoff = Backoff::new();
    loop {
        match revoke(&client, id).await {
            Ok(())
            | Err(
                Error::Login(_)
                | Error::Status {
                    code: Code::PermissionDenied,
                    ..
                },
            ) => return,
            Err(_) => backoff.pause().await,
        }
    }
}

async fn revoke(client: &Client, id: i64) -> Result<()> {
    let revoke = || client.call(LeaseRevokeRequest { id });
    let mut outcome = revoke().await;
    if let Err(error @ (Error::Broken(_) | Error::Status { .. })) = &outcome
        && error.is_transient()
    {
        outcome = revoke().await;
    }
    match outcome {
        Err(error) if !error.says(NOT_FOUND) => Err(error),
        _ => Ok(()),
    }
}

async fn keep_alive(client: Client, id: i64, mut ttl: i64, end: watch::Sender<Instant>) {
    let mut stream = KeepAliveStream::default();
    // The first renewal opens the stream, so it comes early. A lock that is held for a moment still needs none.
    let mut pause = Lease::interval(ttl) / if client.has_other_members() { 1 } else { 8 };
    loop {
        let (until, mut backoff) = (*end.borrow(), Backoff::new());
        sleep_until(until - (time_to_live(ttl) - pause)).await;
        let renewal = async {
            loop {
                let asked = Instant::now();
                match client.renew_on(&mut stream, id, ttl).await {
                    Ok(renewed) => return (asked, renewed.ttl),
                    Err(_) => backoff.pause().await,
                }
            }
        };
        match timeout_at(until, renewal).await {
            // After a pause of this process, an answer may come after the end.
            Ok((asked, renewed)) if renewed > 0 && Instant::now() < until => {
                (ttl, pause) = (renewed, Lease::interval(renewed));
                end.send_replace(asked + time_to_live(ttl));
            }
            _ => {
                end.send_replace(Instant::now());
                return;
            }
        }
    }
}
