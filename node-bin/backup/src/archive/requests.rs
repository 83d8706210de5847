//! Sends each bucket request on its own thread, and retries with exponential backoff.
//!
//! Invariant: a command never hangs silently, even on a directory whose file server is unresponsive.

use std::{
    io::{self, ErrorKind},
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use super::Archive;
use crate::{
    bucket::{Bucket, is_rejection},
    error::BackupError,
};

/// The default of [`Archive::retry_deadline`].
pub(super) const RETRY_DEADLINE: Duration = Duration::from_secs(600);
/// The retry deadline is divided by these numbers to get the initial and the maximum backoff, which are 1 s and 15 s by
/// default.
const BACKOFF_DIVISORS: [u32; 2] = [600, 40];
/// Interval between warnings about a request that has had no response.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for one attempt. It is long because a listing can consist of up to 10 000 paginated responses.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent requests. At 50 ms per request, a day's segments take about a minute to fetch.
pub(super) const MAX_IN_FLIGHT: usize = 16;

type RequestFn<T> = Arc<dyn Fn(&dyn Bucket) -> io::Result<T> + Send + Sync>;

/// An in-flight request. If it is dropped, its thread runs until the attempt finishes, because file system calls cannot
/// be interrupted.
pub(super) struct Request<T> {
    operation: &'static str,
    object: String,
    request_fn: RequestFn<T>,
    response_rx: io::Result<Receiver<io::Result<T>>>,
}

impl Archive {
    /// Starts the first attempt. `operation` and `object` are used in messages.
    pub(super) fn send<T: Send + 'static>(
        &self,
        operation: &'static str,
        object: String,
        request_fn: impl Fn(&dyn Bucket) -> io::Result<T> + Send + Sync + 'static,
    ) -> Request<T> {
        let request_fn: RequestFn<T> = Arc::new(request_fn);
        Request {
            operation,
            object,
            response_rx: self.attempt(&request_fn),
            request_fn,
        }
    }

    fn attempt<T: Send + 'static>(
        &self,
        request_fn: &RequestFn<T>,
    ) -> io::Result<Receiver<io::Result<T>>> {
        let (response_tx, response_rx) = mpsc::sync_channel(1);
        let bucket = self.bucket.clone();
        let request_fn = request_fn.clone();
        thread::Builder::new().spawn(move || drop(response_tx.send(request_fn(&*bucket))))?;
        Ok(response_rx)
    }

    /// Waits for the response, retrying until the request succeeds, is permanently rejected, or reaches its deadline.
    pub(super) fn wait<T: Send + 'static>(&self, request: Request<T>) -> Result<T, BackupError> {
        let Request {
            operation,
            object,
            request_fn,
            mut response_rx,
        } = request;
        let started = Instant::now();
        let mut backoff = self.initial_backoff();
        loop {
            let error =
                match response_rx.and_then(|response_rx| self.receive(&response_rx, &object)) {
                    Ok(response) => {
                        self.succeeded.borrow_mut().insert(operation);
                        return Ok(response);
                    }
                    Err(error) => error,
                };
            // Once this request type has succeeded, a rejection may be transient, for example from a proxy or during
            // key rotation.
            let is_rejected = is_rejection(&error) && !self.succeeded.borrow().contains(operation);
            let error = BackupError::bucket(operation, &object, error);
            let remaining = self.retry_deadline.saturating_sub(started.elapsed());
            if is_rejected || error.is_not_found() || remaining.is_zero() {
                return Err(error);
            }
            self.warn(&format!("{error}; retrying for up to {remaining:.0?}"));
            thread::sleep(backoff);
            backoff = (2 * backoff).min(self.retry_deadline / BACKOFF_DIVISORS[1]);
            response_rx = self.attempt(&request_fn);
        }
    }

    fn receive<T>(&self, response_rx: &Receiver<io::Result<T>>, object: &str) -> io::Result<T> {
        let started = Instant::now();
        while started.elapsed() < ATTEMPT_TIMEOUT {
            match response_rx.recv_timeout(STALL_WARNING_INTERVAL) {
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => self.warn(&format!(
                    "still waiting for {object} after {:.0?}",
                    started.elapsed()
                )),
            }
        }
        Err(io::Error::new(ErrorKind::TimedOut, "the request timed out"))
    }

    pub(super) fn initial_backoff(&self) -> Duration {
        self.retry_deadline / BACKOFF_DIVISORS[0]
    }
}
