//! Runs each example as three processes and kills them. This test binary re-executes itself to run the examples.
//!
//! It is separate from the other tests because a child process briefly holds all of its parent's sockets and locks, so
//! a restart in another test could find a port or a directory in use.

#[path = "../replica/addresses.rs"]
mod addresses;
#[path = "../../examples/queue.rs"]
mod queue;
#[path = "../../examples/sqlite.rs"]
mod sqlite;

use std::{env, path::Path, process::Command, sync::LazyLock, time::Duration};

use testkit::{background::BackgroundProcess, process::eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three URLs for each test. All ports are allocated before the first process starts.
static URLS: LazyLock<Vec<(u64, String)>> = LazyLock::new(|| addresses::urls("http", 6));

/// Set in the processes that run an example.
const IS_EXAMPLE_ENV: &str = "RUNS_AN_EXAMPLE";

/// An example process, which is killed on drop.
struct Process(BackgroundProcess);

impl Process {
    fn start(test: &str, id: u64, root: &Path, members: &[(u64, String)]) -> Process {
        let urls: Vec<_> = members.iter().map(|(_, url)| url.as_str()).collect();
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--exact", test, "--nocapture"])
            .envs([
                (IS_EXAMPLE_ENV, "1"),
                ("ID", &id.to_string()),
                ("URLS", &urls.join(" ")),
            ])
            .env("DIR", root.join(id.to_string()));
        let mut process = BackgroundProcess::start(&mut command).unwrap();
        while !process
            .read_line_within(TIMEOUT)
            .unwrap()
            .ends_with("ready")
        {}
        Process(process)
    }

    fn request(&mut self, line: &str) -> String {
        self.0.write_line(line).unwrap();
        self.0.read_line_within(TIMEOUT).unwrap()
    }

    /// Retries a request that is safe to repeat until it succeeds.
    fn request_until_ok(&mut self, line: &str) -> String {
        let attempt = || match self.request(line) {
            response if response.starts_with("error") => {
                Err(std::io::Error::other(response).into())
            }
            response => Ok(response),
        };
        eventually(TIMEOUT, attempt).unwrap()
    }
}

#[test]
fn the_queue_survives_kills() {
    if env::var_os(IS_EXAMPLE_ENV).is_some() {
        return queue::main().unwrap();
    }
    let root = tempfile::tempdir().unwrap();
    let members = &URLS[..3];
    let start = |id| Process::start("the_queue_survives_kills", id, root.path(), members);
    let [mut member1, mut member2, member3] = [1, 2, 3].map(start);
    // A retried request may push twice, so the list read before the kills defines what must survive.
    member1.request_until_ok("push a");
    drop(member3);
    member2.request_until_ok("push b");
    let jobs = member1.request_until_ok("list");
    assert!(
        jobs.starts_with("[\"a\"") && jobs.ends_with("\"b\"]"),
        "{jobs}"
    );
    drop((member1, member2));

    let [_member2, mut member3] = [2, 3].map(start);
    let recovered = member3.request_until_ok("list");
    assert!(
        recovered.starts_with(jobs.trim_end_matches(']')),
        "{recovered}"
    );
}

#[test]
fn sqlite_survives_kills() {
    if env::var_os(IS_EXAMPLE_ENV).is_some() {
        return sqlite::main().unwrap();
    }
    let root = tempfile::tempdir().unwrap();
    let members = &URLS[3..];
    let start = |id| Process::start("sqlite_survives_kills", id, root.path(), members);
    let [mut member1, member2, member3] = [1, 2, 3].map(start);
    drop(member3);
    member1.request_until_ok("create table if not exists jobs (name text primary key)");
    assert_eq!(
        member1.request_until_ok("replace into jobs values ('a')"),
        "1 rows changed"
    );
    for invalid_sql in [
        "commit",
        "insert or rollback into jobs values ('a')",
        "insert into jobs values ('a')",
        "drop it",
    ] {
        assert!(
            member1.request(invalid_sql).starts_with("error"),
            "{invalid_sql}"
        );
    }
    drop((member1, member2));

    let [_member2, mut member3] = [2, 3].map(start);
    assert_eq!(
        member3.request_until_ok("select name from jobs"),
        "[[Text(\"a\")]]"
    );
}
