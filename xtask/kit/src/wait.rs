//! Polling for conditions that have no event to wait for. Every function panics if it times out.

use std::{future::ready, panic::Location, time::Duration};

use anyhow::Context;
use test_harness::process;
use tokio::time::{sleep, timeout};

/// How long a test waits for something that normally happens immediately.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one check: a `bool`, or an `Option` with the value to wait for.
pub trait Check<T> {
    /// Returns `Some` if the wait is over.
    fn value(self) -> Option<T>;
}

impl Check<()> for bool {
    fn value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Check<T> for Option<T> {
    fn value(self) -> Option<T> {
        self
    }
}

/// Blocks until `check` returns `true` or `Some`.
#[track_caller]
pub fn eventually<T, C: Check<T>>(description: &str, check: impl FnMut() -> C) -> T {
    eventually_within(WAIT_TIMEOUT, description, check)
}

/// Like [`eventually`], for a check that takes seconds and fails if a busy machine delays a member.
#[track_caller]
pub fn eventually_slow<T, C: Check<T>>(description: &str, check: impl FnMut() -> C) -> T {
    eventually_within(4 * WAIT_TIMEOUT, description, check)
}

/// Like [`eventually`], with a custom timeout.
#[track_caller]
pub fn eventually_within<T, C: Check<T>>(
    timeout: Duration,
    description: &str,
    mut check: impl FnMut() -> C,
) -> T {
    let check = || {
        check()
            .value()
            .with_context(|| format!("never {description}"))
    };
    process::eventually(timeout, check).unwrap()
}

/// The asynchronous form of [`eventually`]. It uses tokio's clock, which tests can pause.
pub async fn until<T, C: Check<T>>(description: &str, mut check: impl FnMut() -> C) -> T {
    until_async(description, || ready(check())).await
}

/// Like [`until`], for a check that is itself asynchronous, such as a request.
pub async fn until_async<T, C: Check<T>, F: Future<Output = C>>(
    description: &str,
    mut check: impl FnMut() -> F,
) -> T {
    let polling = async {
        loop {
            if let Some(value) = check().await.value() {
                return value;
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(2 * WAIT_TIMEOUT, polling).await.expect(description)
}

/// Like [`until`], but identifies the condition by the caller's location.
#[track_caller]
pub fn until_true(check: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = Location::caller().to_string();
    async move { until(&caller, check).await }
}
