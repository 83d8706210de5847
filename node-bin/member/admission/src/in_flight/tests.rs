//! Tests of the in-flight budget, driven through its accounts.

use std::{future::poll_fn, pin::pin};

use futures_util::FutureExt;
use node_member_error::ServerError;
use proptest::prelude::*;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::*;

const MIB: usize = 1 << 20;

const BUDGET: usize = 16 * MIB;

fn accounts<const N: usize>() -> [Account; N] {
    let options = InFlightOptions {
        bytes: BUDGET,
        ..InFlightOptions::default()
    };
    let budget = InFlight::new(options, &SharedRecorder::default());
    [(); N].map(|()| budget.local_account())
}

fn try_get_permit(acquire: &mut Acquire) -> Option<Permit> {
    acquire.now_or_never().map(Result::unwrap)
}

#[tokio::test]
async fn one_client_cannot_hold_the_entire_memory_budget() {
    let [greedy, other] = accounts();
    let mut held: Vec<_> = std::iter::from_fn(|| greedy.try_acquire(Kind::Response, MIB)).collect();
    assert_eq!(held.len(), 8);
    let mut next = greedy.acquire(Kind::Response, MIB);
    assert!(try_get_permit(&mut next).is_none());
    assert!(other.try_acquire(Kind::Response, MIB).is_some());
    held.pop();
    assert!(try_get_permit(&mut next).is_some());
}

#[tokio::test]
async fn requests_keep_a_memory_reserve_and_can_use_memory_released_by_responses() {
    let [large, other, light] = accounts();
    let huge = large.try_acquire(Kind::Response, 100 * MIB).unwrap();
    let _small = light.try_acquire(Kind::Response, QUIET_BYTES - 1).unwrap();
    assert!(light.try_acquire(Kind::Response, 1).is_none());
    let _reserve = other.try_acquire(Kind::Request, MIB).unwrap();
    let mut waiting = other.acquire(Kind::Request, MIB);
    assert!(try_get_permit(&mut waiting).is_none());
    drop(huge);
    assert!(try_get_permit(&mut waiting).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_times_out_only_if_its_queue_makes_no_progress() {
    let queue_timeout = InFlightOptions::default().wait_timeout;
    let [client] = accounts();
    let write = |client: Account| async move {
        let _permit = client.acquire_proposal_permit(MIB, false).await?;
        sleep(queue_timeout / 2).await;
        Ok::<_, ServerError>(())
    };
    let writes = JoinSet::from_iter((0..20).map(|_| write(client.clone())));
    assert!(writes.join_all().await.iter().all(Result::is_ok));

    let _full_budget = client.charge(Kind::Proposal, BUDGET);
    let started = Instant::now();
    assert_eq!(
        write(client.clone()).await,
        Err(ServerError::TooManyRequests)
    );
    assert_eq!(started.elapsed(), queue_timeout);
    assert!(!client.semaphore(Kind::Proposal).has_waiters());
}

#[tokio::test]
async fn a_canceled_waiter_releases_its_queue_position_or_permit() {
    let [holder, early, late, last] = accounts();
    let full_budget = holder.charge(Kind::Request, BUDGET);
    let [early, late, mut last] =
        [early, late, last].map(|account| account.acquire(Kind::Request, BUDGET));
    drop((early, full_budget));
    assert!(try_get_permit(&mut last).is_none());
    drop(late);
    assert!(try_get_permit(&mut last).is_some());
}

#[tokio::test]
async fn a_small_proposal_overtakes_large_ones_on_the_same_connection() {
    let [client] = accounts();
    let window = client.charge(Kind::Proposal, BUDGET);
    let _large: Vec<_> = (0..50)
        .map(|_| client.acquire(Kind::Proposal, MIB))
        .collect();
    let mut small = client.acquire(Kind::Proposal, SMALL_BYTES);
    drop(window);
    assert!(try_get_permit(&mut small).is_some());
}

#[tokio::test]
async fn urgent_proposals_and_small_ones_from_idle_clients_bypass_the_in_flight_limit() {
    let [busy, light] = accounts();
    let try_acquire = |account: &Account, bytes, is_urgent| {
        let permit = account
            .acquire_proposal_permit(bytes, is_urgent)
            .now_or_never();
        permit.map(Result::unwrap)
    };
    let _window = [(); 2].map(|()| try_acquire(&busy, MIB, false).unwrap());
    assert!(
        try_acquire(&busy, 10_000, false).is_none() && try_acquire(&light, MIB, false).is_none()
    );
    assert!(try_acquire(&light, 1000, false).unwrap().is_quiet());
    let urgent: Vec<_> = (0..100)
        .map_while(|_| try_acquire(&busy, 10, true))
        .collect();
    assert_eq!(urgent.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_client_stalls_only_if_it_makes_no_progress_while_others_wait() {
    let stall_timeout = InFlightOptions::default().stall;
    let [holder, other] = accounts();
    let _full_budget = holder.charge(Kind::Response, BUDGET);
    let mut stall = Stall::default();
    let mut stalls_within = async |duration, progress: &dyn Fn() -> Option<u64>| {
        let stalled = pin!(poll_fn(|cx| stall.poll(&holder, progress(), cx)));
        timeout(duration, stalled).await.is_ok()
    };
    assert!(!stalls_within(10 * stall_timeout, &|| Some(1)).await);
    assert!(!stalls_within(stall_timeout, &|| None).await);
    let _waiting = other.acquire(Kind::Response, MIB);
    let started = Instant::now();
    assert!(
        !stalls_within(10 * stall_timeout, &|| Some(
            started.elapsed().as_secs() / 2
        ))
        .await
    );
    assert!(!stalls_within(10 * stall_timeout, &|| None).await);
    assert!(!stalls_within(stall_timeout - stall_timeout / 10, &|| Some(1)).await);
    assert!(stalls_within(stall_timeout / 5, &|| Some(1)).await);
}

#[test]
fn load_shedding_rejects_heavy_clients_first_and_urgent_requests_last() {
    let [large, other, small] = accounts();
    let mut permits = vec![small.charge(Kind::Arrived, MIB / 4)];
    let mut admitted_after = |account: &Account, bytes| {
        permits.push(account.charge(Kind::Arrived, bytes));
        [(&large, false), (&small, false), (&large, true)]
            .map(|(account, is_urgent)| account.may_wait(is_urgent))
    };
    assert_eq!(admitted_after(&large, 10 * MIB), [true; 3]);
    assert_eq!(admitted_after(&large, MIB), [false, true, true]);
    assert_eq!(admitted_after(&other, MIB), [false, false, true]);
    assert_eq!(admitted_after(&other, MIB), [false; 3]);
}

#[tokio::test]
async fn unread_responses_block_proposals_once_the_headroom_is_used_up() {
    let [slow_reader, writer] = accounts();
    let mut unread = slow_reader.charge(Kind::Response, 9 * MIB);
    assert!(slow_reader.is_full(Kind::Response) && slow_reader.may_respond());
    unread.resize(10 * MIB);
    assert!(
        writer
            .acquire_proposal_permit(1, false)
            .now_or_never()
            .is_some()
    );
    assert!(
        slow_reader
            .acquire_proposal_permit(1, true)
            .now_or_never()
            .is_some()
    );
    let mut acquire = pin!(slow_reader.acquire_proposal_permit(MIB, false));
    assert!(acquire.as_mut().now_or_never().is_none());
    assert_eq!(slow_reader.semaphore(Kind::Proposal).used(), 0);
    drop(unread);
    assert!(acquire.now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn all_blocked_writes_resume_when_their_client_reads_again() {
    let [client] = accounts();
    let unread = client.charge(Kind::Response, BUDGET);
    let write =
        |client: Account| async move { client.acquire_proposal_permit(1, false).await.map(drop) };
    let writes = JoinSet::from_iter((0..3000).map(|_| write(client.clone())));
    sleep(Duration::from_secs(1)).await;
    let shortages = client.semaphore(Kind::Response).shortages();
    drop(unread);
    assert!(writes.join_all().await.iter().all(Result::is_ok));
    assert_eq!(client.semaphore(Kind::Response).shortages(), shortages);
}

proptest! {
    /// Each step either acquires a permit for one kind of memory, or drops a permit or a waiter.
    #[test]
    fn the_budget_is_respected_and_every_waiter_is_served(
        steps in prop::collection::vec((0..4_usize, 0..4_usize, 0..600_000_usize, 0..4), 0..300),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _runtime = runtime.enter();
        let accounts = accounts::<4>();
        let semaphores = MEMORY_KINDS.map(|kind| accounts[0].semaphore(kind));
        let used = || semaphores.iter().map(|semaphore| semaphore.used()).sum::<usize>();
        let mut acquires: Vec<(usize, Acquire)> = Vec::new();
        for (account, kind, bytes, action) in steps {
            if action == 0 && !acquires.is_empty() {
                drop(acquires.swap_remove(bytes % acquires.len()));
            } else {
                acquires.push((bytes, accounts[account].acquire(MEMORY_KINDS[kind], bytes)));
            }
            let demand: usize = acquires.iter().map(|(bytes, _)| bytes).sum();
            prop_assert!(demand > BUDGET / 4 || !semaphores.iter().any(|semaphore| semaphore.has_waiters()));
            prop_assert!(used() < BUDGET + 600_000);
        }
        while !acquires.is_empty() {
            let before = acquires.len();
            acquires.retain_mut(|(_, acquire)| try_get_permit(acquire).is_none());
            prop_assert!(acquires.len() < before);
        }
        prop_assert_eq!(used(), 0);
    }
}
