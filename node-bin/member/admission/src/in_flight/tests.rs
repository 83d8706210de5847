//! Tests of the budget through its accounts.

use std::{future::poll_fn, pin::pin, sync::atomic::AtomicBool};

use futures_util::FutureExt;
use node_member_error::MemberError;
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

fn granted(taking: &mut Taking) -> Option<Share> {
    taking.now_or_never().map(Result::unwrap)
}

#[tokio::test]
async fn one_account_cannot_hold_it_all() {
    let [greedy, other] = accounts();
    let mut held: Vec<_> = std::iter::from_fn(|| greedy.try_take(Kind::Answer, MIB)).collect();
    assert_eq!(held.len(), 8);
    let mut next = greedy.take(Kind::Answer, MIB);
    assert!(granted(&mut next).is_none());
    assert!(other.try_take(Kind::Answer, MIB).is_some());
    held.pop();
    assert!(granted(&mut next).is_some());
}

#[tokio::test]
async fn a_kind_keeps_its_reserve_and_gets_what_another_gives_back() {
    let [large, other, quiet] = accounts();
    let huge = large.try_take(Kind::Answer, 100 * MIB).unwrap();
    let _small = quiet.try_take(Kind::Answer, QUIET_BYTES - 1).unwrap();
    assert!(quiet.try_take(Kind::Answer, 1).is_none());
    let _reserve = other.try_take(Kind::Request, MIB).unwrap();
    let mut waiting = other.take(Kind::Request, MIB);
    assert!(granted(&mut waiting).is_none());
    drop(huge);
    assert!(granted(&mut waiting).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_wait_fails_only_if_its_queue_stands_still() {
    let patience = InFlightOptions::default().patience;
    let [client] = accounts();
    let write = |client: Account| async move {
        let _turn = client.proposal_turn(MIB, false).await?;
        sleep(patience / 2).await;
        Ok::<_, MemberError>(())
    };
    let writes = JoinSet::from_iter((0..20).map(|_| write(client.clone())));
    assert!(writes.join_all().await.iter().all(Result::is_ok));

    let _all = client.charge(Kind::Proposal, BUDGET);
    let begun = Instant::now();
    assert_eq!(
        write(client.clone()).await,
        Err(MemberError::TooManyRequests)
    );
    assert_eq!(begun.elapsed(), patience);
    assert!(!client.semaphore(Kind::Proposal).has_waiters());
}

#[tokio::test]
async fn a_cancelled_wait_passes_on_its_place_or_its_share() {
    let [holder, early, late, last] = accounts();
    let all = holder.charge(Kind::Request, BUDGET);
    let [early, late, mut last] = [early, late, last].map(|one| one.take(Kind::Request, BUDGET));
    drop((early, all));
    assert!(granted(&mut last).is_none());
    drop(late);
    assert!(granted(&mut last).is_some());
}

#[tokio::test]
async fn a_small_proposal_passes_the_large_ones_of_its_connection() {
    let [client] = accounts();
    let window = client.charge(Kind::Proposal, BUDGET);
    let _large: Vec<_> = (0..50).map(|_| client.take(Kind::Proposal, MIB)).collect();
    let mut small = client.take(Kind::Proposal, SMALL_BYTES);
    drop(window);
    assert!(granted(&mut small).is_some());
}

#[tokio::test]
async fn urgent_and_quiet_proposals_pass_a_full_window() {
    let [busy, quiet] = accounts();
    let turn = |account: &Account, bytes, is_urgent| {
        let turn = account.proposal_turn(bytes, is_urgent).now_or_never();
        turn.map(Result::unwrap)
    };
    let _window = [(); 2].map(|()| turn(&busy, MIB, false).unwrap());
    assert!(turn(&busy, 10_000, false).is_none() && turn(&quiet, MIB, false).is_none());
    assert!(turn(&quiet, 1000, false).unwrap().is_quiet());
    let urgent: Vec<_> = (0..100).map_while(|_| turn(&busy, 10, true)).collect();
    assert_eq!(urgent.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_client_stalls_only_if_it_takes_nothing_while_others_wait() {
    let time = InFlightOptions::default().stall;
    let [holder, other] = accounts();
    let _all = holder.charge(Kind::Answer, BUDGET);
    let mut stall = Stall::default();
    let mut stalls_within = async |time, progress: &dyn Fn() -> Option<u64>| {
        let stalled = pin!(poll_fn(|cx| stall.poll(&holder, progress(), cx)));
        timeout(time, stalled).await.is_ok()
    };
    assert!(!stalls_within(10 * time, &|| Some(1)).await);
    assert!(!stalls_within(time, &|| None).await);
    let _waiting = other.take(Kind::Answer, MIB);
    let begun = Instant::now();
    assert!(!stalls_within(10 * time, &|| Some(begun.elapsed().as_secs() / 2)).await);
    assert!(!stalls_within(10 * time, &|| None).await);
    assert!(!stalls_within(time - time / 10, &|| Some(1)).await);
    assert!(stalls_within(time / 5, &|| Some(1)).await);
}

#[tokio::test(start_paused = true)]
async fn a_holder_stalls_only_if_it_takes_nothing_while_it_blocks_others() {
    let second = Duration::from_secs(1);
    let [holder, bystander] = accounts();
    let is_blocking = Arc::new(AtomicBool::new(false));
    let blocks_others = Arc::new({
        let is_blocking = is_blocking.clone();
        move || is_blocking.load(Relaxed)
    });
    holder.add_holder(&blocks_others);
    let stalls_within = async |account, time, progress: &dyn Fn() -> u64| {
        let mut stall = Stall::default();
        let stalled = poll_fn(|cx| stall.poll(account, Some(progress()), cx));
        timeout(time, stalled).await.is_ok()
    };
    assert!(!stalls_within(&holder, 60 * second, &|| 1).await);

    is_blocking.store(true, Relaxed);
    let begun = Instant::now();
    assert!(!stalls_within(&holder, 60 * second, &|| begun.elapsed().as_secs() / 9).await);
    assert!(!stalls_within(&bystander, 60 * second, &|| 1).await);
    assert!(!stalls_within(&holder, 9 * second, &|| 1).await);
    assert!(stalls_within(&holder, 11 * second, &|| 1).await);

    drop(blocks_others);
    assert!(!stalls_within(&holder, 60 * second, &|| 1).await);
}

#[test]
fn load_shedding_begins_with_large_accounts_and_ends_with_urgent_calls() {
    let [large, other, modest] = accounts();
    let mut calls = vec![modest.charge(Kind::Arrived, MIB / 4)];
    let mut admitted_after = |account: &Account, bytes| {
        calls.push(account.charge(Kind::Arrived, bytes));
        [(&large, false), (&modest, false), (&large, true)]
            .map(|(account, is_urgent)| account.may_wait(is_urgent))
    };
    assert_eq!(admitted_after(&large, 10 * MIB), [true; 3]);
    assert_eq!(admitted_after(&large, MIB), [false, true, true]);
    assert_eq!(admitted_after(&other, MIB), [false, false, true]);
    assert_eq!(admitted_after(&other, MIB), [false; 3]);
}

#[tokio::test]
async fn a_client_with_unread_answers_gets_no_turn_at_raft_once_the_headroom_is_gone() {
    let [hoarder, writer] = accounts();
    let mut unread = hoarder.charge(Kind::Answer, 9 * MIB);
    assert!(hoarder.is_full(Kind::Answer) && hoarder.may_answer());
    unread.resize(10 * MIB);
    assert!(writer.proposal_turn(1, false).now_or_never().is_some());
    assert!(hoarder.proposal_turn(1, true).now_or_never().is_some());
    let mut turn = pin!(hoarder.proposal_turn(MIB, false));
    assert!(turn.as_mut().now_or_never().is_none());
    assert_eq!(hoarder.semaphore(Kind::Proposal).used(), 0);
    drop(unread);
    assert!(turn.now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn any_number_of_writes_go_on_when_their_client_reads_again() {
    let [client] = accounts();
    let unread = client.charge(Kind::Answer, BUDGET);
    let write = |client: Account| async move { client.proposal_turn(1, false).await.map(drop) };
    let writes = JoinSet::from_iter((0..3000).map(|_| write(client.clone())));
    sleep(Duration::from_secs(1)).await;
    let shortages = client.semaphore(Kind::Answer).shortages();
    drop(unread);
    assert!(writes.join_all().await.iter().all(Result::is_ok));
    assert_eq!(client.semaphore(Kind::Answer).shortages(), shortages);
}

proptest! {
    /// Each step takes a share of a kind of memory, or drops a share or a wait.
    #[test]
    fn the_budget_holds_and_every_wait_is_served(
        steps in prop::collection::vec((0..4_usize, 0..4_usize, 0..600_000_usize, 0..4), 0..300),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _runtime = runtime.enter();
        let accounts = accounts::<4>();
        let semaphores = MEMORY.map(|kind| accounts[0].semaphore(kind));
        let used = || semaphores.iter().map(|semaphore| semaphore.used()).sum::<usize>();
        let mut takings: Vec<(usize, Taking)> = Vec::new();
        for (account, kind, bytes, action) in steps {
            if action == 0 && !takings.is_empty() {
                drop(takings.swap_remove(bytes % takings.len()));
            } else {
                takings.push((bytes, accounts[account].take(MEMORY[kind], bytes)));
            }
            let demand: usize = takings.iter().map(|(bytes, _)| bytes).sum();
            prop_assert!(demand > BUDGET / 4 || !semaphores.iter().any(|semaphore| semaphore.has_waiters()));
            prop_assert!(used() < BUDGET + 600_000);
        }
        while !takings.is_empty() {
            let before = takings.len();
            takings.retain_mut(|(_, taking)| granted(taking).is_none());
            prop_assert!(takings.len() < before);
        }
        prop_assert_eq!(used(), 0);
    }
}
