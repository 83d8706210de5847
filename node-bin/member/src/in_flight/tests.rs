//! Tests of the budget through its accounts.

use std::{future::poll_fn, pin::pin};

use futures_util::FutureExt;
use proptest::prelude::*;
use tokio::task::JoinSet;

use super::*;

const MIB: usize = 1 << 20;

/// Accounts of a budget with 2 MiB for answers, of which one account may hold half.
fn accounts<const N: usize>() -> [Account; N] {
    let options = InFlightOptions {
        bytes: 8 * MIB,
        ..InFlightOptions::default()
    };
    let budget = InFlight::new(options, &SharedRecorder::default());
    [(); N].map(|()| budget.local_account())
}

impl Account {
    /// Fills a kind, together with another account.
    fn charge_all(&self, kind: Kind) -> [Share; 2] {
        let other = InFlight(Arc::clone(&self.0.budget)).local_account();
        [self, &other].map(|account| account.charge(kind, 100 * MIB))
    }
}

fn granted(taking: &mut Taking) -> Option<Share> {
    taking.now_or_never().map(Result::unwrap)
}

#[tokio::test]
async fn one_account_cannot_hold_it_all() {
    let [greedy, other] = accounts();
    let first = greedy.try_take(Kind::Answer, MIB).unwrap();
    let mut second = greedy.take(Kind::Answer, MIB);
    assert!(granted(&mut second).is_none());
    assert!(other.try_take(Kind::Answer, MIB).is_some());
    drop(first);
    assert!(granted(&mut second).is_some());
}

#[tokio::test]
async fn a_share_beyond_the_budget_is_granted_and_small_ones_pass_it() {
    let [large, other, quiet] = accounts();
    let huge = large.try_take(Kind::Answer, 100 * MIB).unwrap();
    assert!(other.try_take(Kind::Answer, 100 * MIB).is_some());
    let beside = other.try_take(Kind::Answer, MIB).unwrap();
    let mut waiting = other.take(Kind::Answer, MIB);
    assert!(granted(&mut waiting).is_none());
    let small = quiet.try_take(Kind::Answer, QUIET_BYTES - 1).unwrap();
    assert!(quiet.try_take(Kind::Answer, 1).is_none());
    assert!(other.try_take(Kind::Request, MIB).is_some());
    assert!(large.is_full(Kind::Answer) && !quiet.is_full(Kind::Answer));
    drop((huge, beside, small));
    assert!(granted(&mut waiting).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_too_many_requests() {
    let [first, second] = accounts();
    let _all = first.charge_all(Kind::Request);
    let begun = Instant::now();
    let refused = second.take(Kind::Request, MIB).await;
    assert_eq!(refused.err(), Some(MemberError::TooManyRequests));
    assert_eq!(begun.elapsed(), InFlightOptions::default().patience);
    assert!(!second.gate(Kind::Request).has_waiters());
}

#[tokio::test]
async fn a_cancelled_wait_passes_on_its_place_or_its_share() {
    let [holder, early, late, last] = accounts();
    let all = holder.charge_all(Kind::Request);
    let [early, late, mut last] = [early, late, last].map(|one| one.take(Kind::Request, MIB / 2));
    drop(early);
    let [half, _rest] = all;
    drop(half);
    assert!(granted(&mut last).is_none());
    drop(late);
    assert!(granted(&mut last).is_some());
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
    const MINUTE: Duration = Duration::from_secs(60);
    let [holder, other] = accounts();
    let _all = holder.charge_all(Kind::Answer);
    let mut stall = Stall::default();
    let mut stalls_within = async |time, progress: &dyn Fn() -> Option<u64>| {
        let stalled = pin!(poll_fn(|cx| stall.poll(&holder, progress(), cx)));
        timeout(time, stalled).await.is_ok()
    };
    assert!(!stalls_within(10 * MINUTE, &|| Some(1)).await);
    assert!(!stalls_within(MINUTE, &|| None).await);
    let _waiting = other.take(Kind::Answer, MIB);
    let begun = Instant::now();
    assert!(!stalls_within(10 * MINUTE, &|| Some(begun.elapsed().as_secs() / 50)).await);
    assert!(!stalls_within(10 * MINUTE, &|| None).await);
    assert!(!stalls_within(MINUTE - Duration::from_secs(1), &|| Some(1)).await);
    assert!(stalls_within(Duration::from_secs(2), &|| Some(1)).await);
}

#[test]
fn a_full_waiting_room_refuses_large_accounts_first_and_urgent_calls_last() {
    let budget = InFlight::default();
    let [large, other, modest] = [(); 3].map(|()| budget.local_account());
    let _full = [&large, &other].map(|account| account.charge(Kind::Arrived, 115 * MIB));
    let _calls = modest.charge(Kind::Arrived, MIB);
    let admitted = || {
        [
            large.may_wait(false),
            modest.may_wait(false),
            large.may_wait(true),
        ]
    };
    assert_eq!(admitted(), [false, true, true]);
    let _more = other.charge(Kind::Arrived, 100 * MIB);
    assert_eq!(admitted(), [false, false, true]);
    let _budget = other.charge(Kind::Arrived, 200 * MIB);
    assert_eq!(admitted(), [false; 3]);
}

#[tokio::test]
async fn only_the_client_that_leaves_answers_unread_gets_no_turn_at_raft() {
    let [hoarder, slow, writer] = accounts();
    let unread = [&hoarder, &slow].map(|account| account.charge(Kind::Answer, 100 * MIB));
    let _some = writer.charge(Kind::Answer, 2 * QUIET_BYTES);
    assert!(writer.proposal_turn(1, false).now_or_never().is_some());
    assert!(hoarder.proposal_turn(1, true).now_or_never().is_some());
    let mut turn = pin!(hoarder.proposal_turn(MIB, false));
    assert!(turn.as_mut().now_or_never().is_none());
    assert_eq!(hoarder.gate(Kind::Proposal).used(), 0);
    drop(unread);
    assert!(turn.now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn any_number_of_writes_go_on_when_their_client_reads_again() {
    let [client] = accounts();
    let unread = client.charge(Kind::Answer, MIB);
    let write = |client: Account| async move { client.proposal_turn(1, false).await.map(drop) };
    let writes = JoinSet::from_iter((0..3000).map(|_| write(client.clone())));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let shortages = client.gate(Kind::Answer).shortages();
    drop(unread);
    assert!(writes.join_all().await.iter().all(Result::is_ok));
    assert_eq!(client.gate(Kind::Answer).shortages(), shortages);
}

#[tokio::test(start_paused = true)]
async fn a_large_write_waits_for_its_reader_only_until_others_wait_for_it() {
    let patience = InFlightOptions::default().patience;
    let [client, other] = accounts();
    let _held = (
        client.charge(Kind::Answer, MIB),
        client.charge_all(Kind::Request),
    );
    let mut large = pin!(client.proposal_turn(MIB, false));
    let mut small = pin!(client.proposal_turn(100, false));
    assert!(timeout(2 * patience, &mut large).await.is_err());
    let _waiting = other.take(Kind::Request, MIB);
    assert!(timeout(patience / 2, large).await.unwrap().is_err());
    assert!(timeout(2 * patience, &mut small).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_write_goes_on_when_its_client_has_read_although_others_have_not() {
    let [client, slow] = accounts();
    let (unread, _full) = (
        client.charge(Kind::Answer, MIB),
        slow.charge_all(Kind::Answer),
    );
    let mut turn = pin!(client.proposal_turn(1, false));
    assert!(turn.as_mut().now_or_never().is_none());
    drop(unread);
    assert!(timeout(2 * HOARDING_CHECK, turn).await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_request_stalls_before_those_behind_it_are_refused() {
    let [holder, other] = accounts();
    let all = holder.charge_all(Kind::Request);
    let waiting = other.take(Kind::Request, MIB);
    let mut stall = Stall::of_request();
    poll_fn(|cx| stall.poll(&holder, Some(0), cx)).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut waiting = pin!(waiting);
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(all);
    assert!(waiting.await.is_ok());
}

proptest! {
    /// Each step takes a share, or drops a share or a wait.
    #[test]
    fn the_limit_holds_and_every_wait_is_served(
        steps in prop::collection::vec((0..4_usize, 0..600_000_usize, any::<bool>()), 0..200),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _runtime = runtime.enter();
        let accounts = accounts::<4>();
        let gate = accounts[0].gate(Kind::Answer);
        let mut takings = Vec::new();
        for (account, number, drops) in steps {
            if drops && account > 0 && !takings.is_empty() {
                drop(takings.swap_remove(number % takings.len()));
            } else {
                takings.push(accounts[account].take(Kind::Answer, number));
            }
            prop_assert!(gate.used_within_limits() < 2 * MIB + 600_000 + QUIET_BYTES);
        }
        while !takings.is_empty() {
            let before = takings.len();
            takings.retain_mut(|taking| granted(taking).is_none());
            prop_assert!(takings.len() < before);
        }
        prop_assert_eq!((gate.used(), gate.has_waiters()), (0, false));
    }
}
