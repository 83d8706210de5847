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
    bucket::{Bucket, is_refusal},
    error::BackupError,
};

/// The default of [`Archive::retry_deadline`].
pub(super) const RETRY_DEADLINE: Duration = Duration::from_secs(600);
/// The retry deadline is divided by these numbers to get the initial and the maximum backoff, which are 1 s and 15 s by
/// default.
const PAUSE_DIVISORS: [u32; 2] = [600, 40];
/// Interval between warnings about an unanswered request.
const STALLED: Duration = Duration::from_secs(30);
/// Timeout for one attempt. It is long because a listing can consist of up to 10 000 paginated responses.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent requests. At 50 ms per request, a day's segments take about a minute to fetch.
pub(super) const IN_FLIGHT_MAX: usize = 16;

type Call<T> = Arc<dyn Fn(&dyn Bucket) -> io::Result<T> + Send + Sync>;

/// An in-flight request. If it is dropped, its thread runs until the attempt finishes, because file system calls cannot
/// be interrupted.
pub(super) struct Request<T> {
    doing: &'static str,
    object: String,
    call: Call<T>,
    answer: io::Result<Receiver<io::Result<T>>>,
}

impl Archive {
    /// Starts the first attempt. `doing` and `object` are used in messages.
    pub(super) fn send<T: Send + 'static>(
        &self,
        doing: &'static str,
        object: String,
        call: impl Fn(&dyn Bucket) -> io::Result<T> + Send + Sync + 'static,
    ) -> Request<T> {
        let call: Call<T> = Arc::new(call);
        Request {
            doing,
            object,
            answer: self.attempt(&call),
            call,
        }
    }

    fn attempt<T: Send + 'static>(&self, call: &Call<T>) -> io::Result<Receiver<io::Result<T>>> {
        let (answer, answered) = mpsc::sync_channel(1);
        let bucket = self.bucket.clone();
        let call = call.clone();
        thread::Builder::new().spawn(move || drop(answer.send(call(&*bucket))))?;
        Ok(answered)
    }

    /// Waits for the response, retrying until the request succeeds, is permanently rejected, or reaches its deadline.
    pub(super) fn wait<T: Send + 'static>(&self, request: Request<T>) -> Result<T, BackupError> {
        let Request {
            doing,
            object,
            call,
            mut answer,
        } = request;
        let began = Instant::now();
        let mut pause = self.first_pause();
        loop {
            let error = match answer.and_then(|answer| self.receive(&answer, &object)) {
                Ok(answer) => {
                    self.succeeded.borrow_mut().insert(doing);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            // Once this request type has succeeded, a rejection may be transient, for example from a proxy or during
            // key rotation.
            let is_refused = is_refusal(&error) && !self.succeeded.borrow().contains(doing);
            let error = BackupError::bucket(doing, &object, error);
            let left = self.retry_deadline.saturating_sub(began.elapsed());
            if is_refused || error.is_gone() || left.is_zero() {
                return Err(error);
            }
            self.warn(&format!("{error}; retrying for up to {left:.0?}"));
            thread::sleep(pause);
            pause = (2 * pause).min(self.retry_deadline / PAUSE_DIVISORS[1]);
            answer = self.attempt(&call);
        }
    }

    fn receive<T>(&self, answer: &Receiver<io::Result<T>>, object: &str) -> io::Result<T> {
        let began = Instant::now();
        while began.elapsed() < ATTEMPT_DEADLINE {
            match answer.recv_timeout(STALLED) {
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => self.warn(&format!(
                    "still waiting for {object} after {:.0?}",
                    began.elapsed()
                )),
            }
        }
        Err(io::Error::new(ErrorKind::TimedOut, "the request timed out"))
    }

    pub(super) fn first_pause(&self) -> Duration {
        self.retry_deadline / PAUSE_DIVISORS[0]
    }
}
