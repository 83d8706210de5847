//! Staggered connection attempts ("happy eyeballs", RFC 8305), for the addresses of a host and the URLs of a peer.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    task::Poll,
    time::Duration,
};

use tokio::time::{Instant, sleep};

/// Maximum number of attempts per dial. Further addresses and URLs are not tried, so that a long URL list in a request
/// header cannot open hundreds of sockets.
const MAX_ATTEMPTS: usize = 8;
/// How long an attempt runs before the next one starts (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Runs the attempts with staggered starts, returns the first success, and drops the other attempts. Each attempt
/// starts when the previous one has failed or has run for 250 ms. Returns the first error if all fail, and `None` if
/// there are no attempts.
pub async fn race<T, E, F>(attempts: Vec<F>) -> Option<Result<T, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut waiting = attempts.into_iter().take(MAX_ATTEMPTS);
    let mut running: Vec<Pin<Box<F>>> = Vec::new();
    let mut first_error = None;
    let mut timer = pin!(sleep(ATTEMPT_DELAY));
    poll_fn(|cx| {
        loop {
            let running_before = running.len();
            let mut index = 0;
            while let Some(attempt) = running.get_mut(index) {
                match attempt.as_mut().poll(cx) {
                    Poll::Pending => index += 1,
                    Poll::Ready(Ok(value)) => return Poll::Ready(Some(Ok(value))),
                    Poll::Ready(Err(error)) => {
                        drop(running.swap_remove(index));
                        first_error.get_or_insert(error);
                    }
                }
            }
            let failed = running.len() < running_before || running.is_empty();
            if !failed && timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            match waiting.next() {
                Some(next) => {
                    running.push(Box::pin(next));
                    timer.as_mut().reset(Instant::now() + ATTEMPT_DELAY);
                }
                None if running.is_empty() => return Poll::Ready(first_error.take().map(Err)),
                None => return Poll::Pending,
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns its number after `millis`.
    async fn attempt(number: u32, millis: u64, succeeds: bool) -> Result<u32, u32> {
        sleep(Duration::from_millis(millis)).await;
        if succeeds { Ok(number) } else { Err(number) }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_attempt_starts_on_failure_or_after_250_ms() {
        for (attempts, outcome, millis) in [
            (vec![], None, 0),
            (vec![(10, true)], Some(Ok(0)), 10),
            // A fast first attempt is the only one.
            (vec![(240, true), (0, true)], Some(Ok(0)), 240),
            // The next attempt starts as soon as one has failed.
            (vec![(10, false), (10, true)], Some(Ok(1)), 20),
            // The next attempt starts after 250 ms, and the first may still win.
            (vec![(9000, true), (10, true)], Some(Ok(1)), 260),
            (vec![(300, true), (100, true)], Some(Ok(0)), 300),
            (
                vec![(9000, true), (9000, true), (1, true)],
                Some(Ok(2)),
                501,
            ),
            // If all attempts fail, the error of the first failure is returned.
            (vec![(400, false), (10, false)], Some(Err(1)), 400),
        ] {
            let start = Instant::now();
            let futures = attempts.iter().enumerate();
            let futures = futures.map(|(n, &(millis, ok))| attempt(n as u32, millis, ok));
            assert_eq!(race(futures.collect()).await, outcome, "{attempts:?}");
            let elapsed_ms = start.elapsed().as_millis();
            assert!(
                (millis..=millis + 5).contains(&elapsed_ms),
                "{attempts:?}: {elapsed_ms}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_attempts_is_bounded() {
        let attempts = (0..100).map(|number| attempt(number, 0, number == 50));
        assert_eq!(race(attempts.collect()).await, Some(Err(0)));
    }
}
