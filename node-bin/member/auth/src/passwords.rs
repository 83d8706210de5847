//! Password hashing with bcrypt, on the offload threads. One hash takes about 60 ms of CPU time.
//!
//! At most half of the cores hash concurrently, and further requests wait in FIFO order. Invariant: both the queue
//! length and the waiting time are bounded. A hash that has started runs to completion even if its request is
//! canceled.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvstore::auth::password;
use node_admission::offload::Offload;
use node_member_error::{Result, ServerError};
use tokio::sync::Semaphore;

/// Maximum number of requests waiting to hash a password.
const MAX_WAITING: usize = 1000;

/// Hashes and verifies passwords.
pub struct Passwords {
    cost: u32,
    timeout: Duration,
    permits: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl Passwords {
    /// Creates a hasher. `cost` is `--bcrypt-cost`. A request that waits longer than `timeout` fails with
    /// `TooManyRequests`.
    pub fn new(cost: u32, timeout: Duration) -> Passwords {
        let cores = node_host::threads::cores();
        Passwords {
            cost,
            timeout,
            permits: Arc::new(Semaphore::new((cores / 2).max(1))),
            waiting: Arc::new(Semaphore::new(MAX_WAITING)),
        }
    }

    /// Hashes a password, and returns the hash in the encoding used in Raft entries.
    pub async fn hash(&self, offload: &Offload, password: Bytes) -> Result<Bytes> {
        let cost = self.cost;
        let hashed = self.run(offload, move || {
            password::hash(&password, rand::random(), cost)
        });
        match hashed.await? {
            Ok(hash) => Ok(password::to_entry(&hash)),
            Err(error) => Err(ServerError::Other(error.to_string())),
        }
    }

    /// Whether `stored_hash` is the hash of this password.
    pub async fn matches(
        &self,
        offload: &Offload,
        stored_hash: Bytes,
        password: Bytes,
    ) -> Result<bool> {
        self.run(offload, move || password::matches(&stored_hash, &password))
            .await
    }

    async fn run<T: Send + 'static>(
        &self,
        offload: &Offload,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let queue_slot = self.waiting.try_acquire();
        let queue_slot = queue_slot.map_err(|_| ServerError::TooManyRequests)?;
        let permit = Arc::clone(&self.permits).acquire_owned();
        let permit = tokio::time::timeout(self.timeout, permit).await;
        let permit = permit.map_err(|_| ServerError::TooManyRequests)?;
        drop(queue_slot);
        let work_with_permit = move || {
            let _permit = permit;
            work()
        };
        offload.compute(work_with_permit).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passwords() -> Passwords {
        Passwords::new(password::COST_MIN, Duration::from_secs(20))
    }

    #[tokio::test]
    async fn a_password_matches_its_hash() {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let offload = Offload::start().unwrap();
        let passwords = passwords();
        let hashed = passwords.hash(&offload, "secret".into()).await.unwrap();
        assert_ne!(
            hashed,
            passwords.hash(&offload, "secret".into()).await.unwrap()
        );
        let stored_hash = Bytes::from(STANDARD.decode(hashed).unwrap());
        let matches = |password: &'static str| {
            passwords.matches(&offload, stored_hash.clone(), password.into())
        };
        assert_eq!(
            (matches("secret").await, matches("x").await),
            (Ok(true), Ok(false))
        );
        let too_long_result = passwords.hash(&offload, vec![b'x'; 73].into()).await;
        let text = "bcrypt: password length exceeds 72 bytes";
        assert_eq!(too_long_result, Err(ServerError::Other(text.into())));
    }

    #[tokio::test]
    async fn hashing_does_not_block_the_runtime() {
        let offload = Offload::start().unwrap();
        let current_thread = || std::thread::current().id();
        let hashing_thread = passwords().run(&offload, current_thread).await.unwrap();
        assert_ne!(hashing_thread, current_thread());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_length_and_wait_time_are_limited() {
        let offload = Arc::new(Offload::start().unwrap());
        let passwords = Arc::new(passwords());
        let permits = passwords.permits.available_permits();
        let all_permits = passwords
            .permits
            .acquire_many(permits as u32)
            .await
            .unwrap();
        let wait = |_| {
            let offload = Arc::clone(&offload);
            let passwords = Arc::clone(&passwords);
            tokio::spawn(async move { passwords.hash(&offload, "x".into()).await })
        };
        let waiters: Vec<_> = (0..MAX_WAITING).map(wait).collect();
        while passwords.waiting.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let rejection = Err(ServerError::TooManyRequests);
        assert_eq!(passwords.hash(&offload, "x".into()).await, rejection);
        for waiter in waiters {
            assert_eq!(waiter.await.unwrap(), rejection);
        }
        drop(all_permits);
        assert!(passwords.hash(&offload, "x".into()).await.is_ok());
    }
}
