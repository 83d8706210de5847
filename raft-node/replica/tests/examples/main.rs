//! The examples, as three processes that are killed. This test program starts itself to run them.
//!
//! It is apart from the other tests: a new process holds all sockets and locks of its parent for a moment, so their
//! restarts could find a port or a directory in use.

#[path = "../replica/addresses.rs"]
mod addresses;
#[path = "../../examples/queue.rs"]
mod queue;
#[path = "../../examples/sqlite.rs"]
mod sqlite;

use std::{env, path::Path, process::Command, sync::LazyLock, time::Duration};

use testkit::{background::Background, process::eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three for each test. All are found before the first process starts.
static URLS: LazyLock<Vec<(u64, String)>> = LazyLock::new(|| addresses::urls("http", 6));

/// Set in the processes that run an example.
const IS_EXAMPLE: &str = "RUNS_AN_EXAMPLE";

/// It is killed when it is dropped.
struct Process(Background);

impl Process {
    fn start(test: &str, id: u64, root: &Path, members: &[(u64, String)]) -> Process {
        let urls: Vec<_> = members.iter().map(|(_, url)| url.as_str()).collect();
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--exact", test, "--nocapture"])
            .envs([
                (IS_EXAMPLE, "1"),
                ("ID", &id.to_string()),
                ("URLS", &urls.join(" ")),
            ])
            .env("DIR", root.join(id.to_string()));
        let mut process = Background::start(&mut command).unwrap();
        while !process.line_within(TIMEOUT).unwrap().ends_with("ready") {}
        Process(process)
    }

    fn ask(&mut self, line: &str) -> String {
        self.0.say(line).unwrap();
        self.0.line_within(TIMEOUT).unwrap()
    }

    /// Repeats a line that is safe to repeat until it is no error.
    fn insist(&mut self, line: &str) -> String {
        let ask = || match self.ask(line) {
            answer if answer.starts_with("error") => Err(std::io::Error::other(answer).into()),
            answer => Ok(answer),
        };
        eventually(TIMEOUT, ask).unwrap()
    }
}

#[test]
fn the_queue_survives_kills() {
    if env::var_os(IS_EXAMPLE).is_some() {
        return queue::main().unwrap();
    }
    let root = tempfile::tempdir().unwrap();
    let members = &URLS[..3];
    let start = |id| Process::start("the_queue_survives_kills", id, root.path(), members);
    let [mut one, mut two, three] = [1, 2, 3].map(start);
    // A repeated line pushes twice, so the list before the kills says what must survive.
    one.insist("push a");
    drop(three);
    two.insist("push b");
    let jobs = one.insist("list");
    assert!(
        jobs.starts_with("[\"a\"") && jobs.ends_with("\"b\"]"),
        "{jobs}"
    );
    drop((one, two));

    let [_two, mut three] = [2, 3].map(start);
    let kept = three.insist("list");
    assert!(kept.starts_with(jobs.trim_end_matches(']')), "{kept}");
}

#[test]
fn sqlite_survives_kills() {
    if env::var_os(IS_EXAMPLE).is_some() {
        return sqlite::main().unwrap();
    }
    let root = tempfile::tempdir().unwrap();
    let members = &URLS[3..];
    let start = |id| Process::start("sqlite_survives_kills", id, root.path(), members);
    let [mut one, two, three] = [1, 2, 3].map(start);
    drop(three);
    one.insist("create table if not exists jobs (name text primary key)");
    assert_eq!(
        one.insist("replace into jobs values ('a')"),
        "1 rows changed"
    );
    for wrong in [
        "commit",
        "insert or rollback into jobs values ('a')",
        "insert into jobs values ('a')",
        "drop it",
    ] {
        assert!(one.ask(wrong).starts_with("error"), "{wrong}");
    }
    drop((one, two));

    let [_two, mut three] = [2, 3].map(start);
    assert_eq!(three.insist("select name from jobs"), "[[Text(\"a\")]]");
}
