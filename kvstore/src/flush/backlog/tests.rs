//! Tests for which operations request a commit, and for what the flush thread does between commits.

use std::assert_matches;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a backlog with one pending change. The flush interval is so long that it is only committed on request.
fn backlog_with_pending_change() -> Backlog {
    let backlog = Backlog::new(&StoreConfig {
        flush_interval: 10 * HOUR,
        ..StoreConfig::new("unused")
    });
    enqueue(&backlog, Position::default(), Vec::new());
    assert_matches!(action(&backlog), Action::Wait(Some(_)));
    backlog
}

fn enqueue(backlog: &Backlog, position: Position, mut jobs: Vec<CompactionJob>) {
    backlog.enqueue(
        &mut Batch::default(),
        &mut Vec::new(),
        position,
        1,
        &mut jobs,
    );
}

fn action(backlog: &Backlog) -> Action {
    let now = Instant::now();
    backlog.state.lock().decide(now, now, backlog.is_closing())
}

#[test]
fn operations_that_need_the_backend_file_request_a_commit() {
    let requests: [fn(&Backlog); 5] = [
        |backlog| assert_eq!(backlog.start_flush(), 1),
        |backlog| backlog.defragment(Box::new(|_| {})),
        |backlog| backlog.close(false),
        |backlog| {
            let position = Position {
                conf_state: Some(Arc::default()),
                ..Position::default()
            };
            enqueue(backlog, position, Vec::new());
        },
        |backlog| {
            let job = CompactionJob {
                revision: 1,
                previous: 0,
                hash: false,
            };
            enqueue(backlog, Position::default(), vec![job]);
        },
    ];
    for (number, request) in requests.into_iter().enumerate() {
        let backlog = backlog_with_pending_change();
        request(&backlog);
        assert_eq!(action(&backlog), Action::Commit, "{number}");
    }
}

#[test]
fn the_flush_thread_stops_after_close_once_nothing_is_pending() {
    let backlog = backlog_with_pending_change();
    backlog.close(false);
    let next = || backlog.next_work(Instant::now());
    assert!(matches!(next(), Some(Work::Commit(_))));
    assert!(next().is_none());

    let discarded = backlog_with_pending_change();
    discarded.close(true);
    assert_eq!(action(&discarded), Action::Stop);
}

#[test]
fn a_defragmentation_runs_while_no_commit_is_due() {
    let backlog = backlog_with_pending_change();
    let now = Instant::now();
    let mut state = backlog.state.lock();
    state.defrag_callbacks.push(Box::new(|_| {}));
    assert_eq!(state.decide(now, now, false), Action::Defragment);
    let step_delay = Duration::from_millis(5);
    assert_eq!(
        state.decide(now, now + step_delay, false),
        Action::Wait(Some(step_delay))
    );
    assert_eq!(state.decide(now + HOUR, now, false), Action::Commit);
}
