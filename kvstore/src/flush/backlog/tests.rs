//! When the flush thread commits, waits and defragments.

use super::*;

/// The times of the commits in the first 25 s, in ms, with changes at these times. One at time 0 has no key.
fn commits(interval: Option<Duration>, changes: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let (start, mut config) = (Instant::now(), StoreConfig::new("unused"));
    config.flush_interval = interval.unwrap_or(config.flush_interval);
    let (changes, mut state) = (Vec::from_iter(changes), State::default());
    let commits = (0..25_000).step_by(10).filter(|ms| {
        if changes.contains(ms) {
            let bucket = if *ms == 0 { Bucket::Meta } else { Bucket::Key };
            state.pending.batch.put(bucket, vec![1], vec![1]);
            state.pending.position = Some(Position::default());
        }
        let now = start + Duration::from_millis(*ms);
        let commits = state.decide(now, &config, start, false) == Action::Commit;
        state.pending.position.take_if(|_| commits).is_some()
    });
    commits.collect()
}

#[test]
fn a_commit_follows_a_change_after_100_ms_but_at_most_once_a_second() {
    assert_eq!(commits(None, [5000, 5050, 8000]), [5100, 8100]);
    assert_eq!(commits(None, [5000, 5200, 7050]), [5100, 6100, 7150]);
    assert_eq!(commits(None, [0, 200, 400]), [100, 300, 1300]);
    let steady = (5000..8000).step_by(200);
    assert_eq!(commits(None, steady), [5100, 6100, 7100, 8100]);
}

#[test]
fn a_given_interval_is_the_time_between_commits() {
    let (long, short) = (Duration::from_secs(10), Duration::from_millis(20));
    let steady = (200..15_000).step_by(200);
    assert_eq!(commits(Some(long), steady), [1200, 11_200, 21_200]);
    assert_eq!(commits(Some(short), [500, 510, 600]), [520, 620]);
    assert!(commits(Some(Duration::MAX), [500]).is_empty());
}

#[test]
fn a_batch_is_due_after_the_interval_or_when_it_is_full_or_wanted() {
    let start = Instant::now();
    let config = StoreConfig {
        flush_interval: Duration::from_millis(100),
        ..StoreConfig::new("unused")
    };
    let mut state = State::default();
    let decide = |state: &mut State, ms, closing| {
        state.decide(start + Duration::from_millis(ms), &config, start, closing)
    };
    let wait = |ms| Action::Wait(Some(Duration::from_millis(ms)));
    assert_eq!(decide(&mut state, 0, false), Action::Wait(None));
    state.pending.position = Some(Position::default());
    assert_eq!(decide(&mut state, 5, false), wait(100));
    assert_eq!(decide(&mut state, 65, false), wait(40));
    assert_eq!(decide(&mut state, 105, false), Action::Commit);
    // The delay of a batch begins when the thread first sees it.
    assert_eq!(decide(&mut state, 300, false), wait(100));
    state.pending.deletes = Some(Deletes::default());
    assert_eq!(decide(&mut state, 305, false), wait(5));
    state.pending.bytes = config.flush_bytes;
    assert_eq!(decide(&mut state, 309, false), Action::Commit);
    state.pending.bytes = 0;
    state.urgent = true;
    assert_eq!(decide(&mut state, 310, false), Action::Commit);
    state.urgent = false;
    assert_eq!(decide(&mut state, 310, true), Action::Commit);
    state.pending = Pending::default();
    assert_eq!(decide(&mut state, 310, true), Action::Stop);
    // A defragmentation runs while no batch is due.
    state.defragmenting.push(Box::new(|_| {}));
    assert_eq!(decide(&mut state, 310, false), Action::Defragment);
}
