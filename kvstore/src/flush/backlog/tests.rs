//! Who requests a commit, and what the flush thread does between commits.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a backlog with one pending change, which only a request can make due within the test.
fn with_a_change() -> Backlog {
    let backlog = Backlog::new(&StoreConfig {
        flush_interval: 10 * HOUR,
        ..StoreConfig::new("unused")
    });
    hand_over(&backlog, Position::default(), Vec::new());
    assert!(matches!(action(&backlog), Action::Wait(Some(_))));
    backlog
}

fn hand_over(backlog: &Backlog, position: Position, mut jobs: Vec<Job>) {
    backlog.hand_over(
        &mut Batch::default(),
        &mut Vec::new(),
        (position, 1),
        &mut jobs,
    );
}

fn action(backlog: &Backlog) -> Action {
    let now = Instant::now();
    backlog.state.lock().decide(now, now, backlog.is_closing())
}

#[test]
fn whoever_needs_the_file_requests_a_commit() {
    let requests: [fn(&Backlog); 5] = [
        |backlog| assert_eq!(backlog.begin_flush(), 1),
        |backlog| backlog.defragment(Box::new(|_| {})),
        |backlog| backlog.close(false),
        |backlog| {
            let position = Position {
                conf_state: Some(Arc::default()),
                ..Position::default()
            };
            hand_over(backlog, position, Vec::new());
        },
        |backlog| {
            let job = Job {
                at: 1,
                previous: 0,
                hash: false,
            };
            hand_over(backlog, Position::default(), vec![job]);
        },
    ];
    for (number, request) in requests.into_iter().enumerate() {
        let backlog = with_a_change();
        request(&backlog);
        assert_eq!(action(&backlog), Action::Commit, "{number}");
    }
}

#[test]
fn the_thread_stops_once_nothing_is_pending() {
    let backlog = with_a_change();
    backlog.close(false);
    let next = || backlog.next(Instant::now());
    assert!(matches!(next(), Some(Work::Commit(_))));
    assert!(next().is_none());

    let discarded = with_a_change();
    discarded.close(true);
    assert_eq!(action(&discarded), Action::Stop);
}

#[test]
fn a_defragmentation_runs_while_no_commit_is_due() {
    let backlog = with_a_change();
    let now = Instant::now();
    let mut state = backlog.state.lock();
    state.defragmenting.push(Box::new(|_| {}));
    assert_eq!(state.decide(now, now, false), Action::Defragment);
    let rest = Duration::from_millis(5);
    assert_eq!(
        state.decide(now, now + rest, false),
        Action::Wait(Some(rest))
    );
    assert_eq!(state.decide(now + HOUR, now, false), Action::Commit);
}
