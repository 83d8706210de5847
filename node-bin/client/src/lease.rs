//! Leases that are kept alive in the background.
//!
//! Invariant: the TTL is counted from the moment a renewal was sent, so the client never considers a lease alive after
//! it has expired in the cluster.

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

/// Number of renewals per TTL. Each one is a chance to fail over from an unresponsive member.
const RENEWALS_PER_TTL: u32 = 3;
/// Maximum time that a background revocation waits for any one member.
const REVOKE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_FOUND: &str = "etcdserver: requested lease not found";

/// A lease that is kept alive until it is dropped. After that, its keys remain until the TTL runs out. To delete them
/// immediately, [revoke](Lease::revoke) the lease instead.
#[derive(Debug)]
#[must_use = "it is renewed only until it is dropped"]
pub struct Lease {
    client: Client,
    id: i64,
    ttl: i64,
    /// The earliest time at which the lease could expire.
    expiry: watch::Receiver<Instant>,
    _renewals: AbortOnDropHandle<()>,
    revokes_on_drop: AtomicBool,
    /// The runtime for the background revocation. It is stored because the lease may be dropped on a thread outside the
    /// runtime.
    runtime: Handle,
}

impl Client {
    /// Grants a lease with a TTL of at least `ttl` seconds and keeps it alive. If this method is canceled, a lease
    /// without keys may remain until its TTL runs out.
    ///
    /// # Errors
    /// Returns any error of [`call`](Self::call), or `Expired` if the response took longer than the lease's TTL.
    pub async fn lease(&self, ttl: i64) -> Result<Lease> {
        let mut sent_at = Instant::now();
        let grant = self.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        // The client cannot tell when the lease was granted, and retries may have used up its TTL, so renew it now.
        if sent_at.elapsed() > Lease::interval(grant.ttl) {
            sent_at = Instant::now();
            if self.renew(grant.id, grant.ttl).await?.ttl <= 0 {
                return Err(Error::Expired);
            }
        }
        let (expiry_tx, expiry) = watch::channel(sent_at + time_to_live(grant.ttl));
        let renewals = keep_alive(self.clone(), grant.id, grant.ttl, expiry_tx);
        Ok(Lease {
            client: self.clone(),
            id: grant.id,
            ttl: grant.ttl,
            expiry,
            _renewals: AbortOnDropHandle::new(tokio::spawn(renewals)),
            revokes_on_drop: AtomicBool::new(false),
            runtime: Handle::current(),
        })
    }

    /// Renews a lease once. If the lease has expired or been revoked, the response's `ttl` is not positive. Pass the
    /// last known TTL in seconds as `ttl`, or 0 if it is unknown; the client uses it to fail over from a hung member
    /// before the lease expires.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn renew(&self, id: i64, ttl: i64) -> Result<LeaseKeepAliveResponse> {
        let request = LeaseKeepAliveRequest { id };
        for_renewal(self, ttl).call(request).await
    }

    /// Like [`renew`](Self::renew), but for repeated renewals. If the client has a single endpoint, the renewals share
    /// one stream.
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
        stream.start([id]);
        stream.next(self, ttl).await
    }
}

impl Lease {
    /// Returns the interval between renewals for a lease with a TTL of `ttl` seconds.
    pub fn interval(ttl: i64) -> Duration {
        time_to_live(ttl) / RENEWALS_PER_TTL
    }

    /// Returns the lease ID, for use in the `lease` field of a put.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Whether the lease may have expired, because it could not be renewed in time or a renewal found that it no longer
    /// exists. Once true, this stays true.
    ///
    /// If renewals fail, this becomes true before the lease expires in the cluster. If another client revokes the
    /// lease, this client only notices at the next renewal. That takes up to a third of the TTL, or the full TTL if no
    /// member responds.
    pub fn is_expired(&self) -> bool {
        *self.expiry.borrow() <= Instant::now()
    }

    /// Resolves when the lease [has expired](Self::is_expired). This method is cancel-safe.
    pub async fn expired(&self) {
        let mut expiry = self.expiry.clone();
        while !self.is_expired() {
            let deadline = *expiry.borrow_and_update();
            tokio::select! {
                () = sleep_until(deadline) => {}
                Ok(()) = expiry.changed() => {}
            }
        }
    }

    /// Revokes the lease and deletes its keys. It is not an error if the lease no longer exists. If this fails or is
    /// canceled after it has started, a background task keeps retrying for up to the lease's TTL.
    ///
    /// # Errors
    /// Same as [`Client::call`].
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
            // Stop retrying after this limit. By then the lease will have expired anyway, unless a new leader has
            // extended it.
            let limit = time_to_live(self.ttl).max(self.client.timeout.min(REVOKE_ATTEMPT_TIMEOUT));
            let revocation = revoke_with_retries(self.client.clone(), self.id, self.ttl);
            self.runtime
                .spawn(async move { timeout(limit, revocation).await });
        }
    }
}

/// Retries until the lease is gone, or until authentication fails or permission is denied.
async fn revoke_with_retries(mut client: Client, id: i64, ttl: i64) {
    client.attempt_timeout = Lease::interval(ttl).min(REVOKE_ATTEMPT_TIMEOUT);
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
            Err(_) => backoff.wait().await,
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
        Err(error) if !error.has_message(NOT_FOUND) => Err(error),
        _ => Ok(()),
    }
}

async fn keep_alive(client: Client, id: i64, mut ttl: i64, expiry: watch::Sender<Instant>) {
    let mut stream = KeepAliveStream::default();
    // With a single endpoint, send the first renewal early, to open the keep-alive stream. Still wait a little, so that
    // a briefly held lock never has to open one.
    let mut interval = Lease::interval(ttl) / if client.has_other_members() { 1 } else { 8 };
    loop {
        let deadline = *expiry.borrow();
        let mut backoff = Backoff::new();
        sleep_until(deadline - (time_to_live(ttl) - interval)).await;
        let renewal = async {
            loop {
                let sent_at = Instant::now();
                match client.renew_on(&mut stream, id, ttl).await {
                    Ok(response) => return (sent_at, response.ttl),
                    Err(_) => backoff.wait().await,
                }
            }
        };
        match timeout_at(deadline, renewal).await {
            // If this process was paused, the response may arrive after the deadline.
            Ok((sent_at, renewed_ttl)) if renewed_ttl > 0 && Instant::now() < deadline => {
                ttl = renewed_ttl;
                interval = Lease::interval(renewed_ttl);
                expiry.send_replace(sent_at + time_to_live(ttl));
            }
            _ => {
                expiry.send_replace(Instant::now());
                return;
            }
        }
    }
}
