//! When the flush thread commits, waits and defragments.

use super::*;

#[test]
fn by_default_only_a_steady_load_delays_a_change_beyond_100_ms() {
    let (start, config) = (Instant::now(), StoreConfig::new("unused"));
    let at = |ms| start + Duration::from_millis(ms);
    // The times of the commits, with a change every 20 ms until `last`.
    let commits = |last| {
        let mut state = State::default();
        let commits = (0..4000).step_by(20).filter(|ms| {
            if *ms <= last {
                state.note_change(at(*ms));
                state.pending.position = Some(Position::default());
            }
            let commits = state.decide(at(*ms), &config, start, false) == Action::Commit;
            state.pending.position.take_if(|_| commits).is_some()
        });
        commits.collect::<Vec<u64>>()
    };
    assert_eq!(commits(0), [100]);
    assert_eq!(commits(300), [100, 240, 400]);
    assert_eq!(commits(3000), [100, 240, 520, 1080, 1900, 2720, 3100]);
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
