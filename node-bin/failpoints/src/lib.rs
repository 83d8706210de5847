//! Failpoints for the `node-bin` server, with the same names and control protocol as etcd's gofail. Tests set them
//! through the `GOFAIL_FAILPOINTS` environment variable, or over HTTP at the address in `GOFAIL_HTTP`.
//!
//! Invariant: before a failpoint terminates the process, in-flight responses from the failpoint HTTP endpoint are sent.
//! No shutdown code gets to write any more data.

#![forbid(unsafe_code)]

mod listener;
mod terms;

use std::{collections::BTreeMap, env, sync::LazyLock, thread, time::Duration};

use go_fmt::quoted;
use http::{Method, StatusCode};
use parking_lot::{Condvar, Mutex};
use transport_core::failpoint;

pub use self::listener::Listener;
use self::terms::{Action, Terms};

/// The names of all failpoints.
const NAMES: [&str; 36] = [
    "afterCommit",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeSendWatchResponse",
    "beforeStartDBTxn",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "snapDBDirSyncError",
    "snapDBRenameBeforeDirSync",
];
/// How long a `panic` action waits for in-flight HTTP responses to be sent.
const RESPONSE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

static FAILPOINTS: LazyLock<Failpoints> = LazyLock::new(Failpoints::default);

/// An error from setting up failpoints.
#[derive(Debug, thiserror::Error)]
pub enum FailpointError {
    /// A failpoint name is unknown, or its terms are invalid.
    #[error("GOFAIL_FAILPOINTS: {0}")]
    Invalid(String),
    /// The HTTP listener could not be started.
    #[error("listening at {address}, the address in GOFAIL_HTTP: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

/// An error from setting a failpoint.
#[derive(Debug, thiserror::Error)]
enum SetError {
    #[error("there is no failpoint {}", quoted(.0))]
    Unknown(String),
    #[error("{} has invalid terms: {}", .0, quoted(.1))]
    InvalidTerms(String, String),
    #[error("{} has no terms", quoted(.0))]
    NoTerms(String),
    #[error("{0} is off")]
    Off(String),
}

/// Installs the failpoint handler and applies the environment variables. Failpoints can be changed over HTTP until the
/// returned listener is dropped.
pub fn start() -> Result<Option<Listener>, FailpointError> {
    failpoint::install(&*FAILPOINTS);
    let env_var = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(list) = env_var("GOFAIL_FAILPOINTS") {
        let result = FAILPOINTS.set_all(&list);
        result.map_err(|error| FailpointError::Invalid(error.to_string()))?;
    }
    let Some(address) = env_var("GOFAIL_HTTP") else {
        return Ok(None);
    };
    match Listener::start(&address, &FAILPOINTS) {
        Ok(listener) => Ok(Some(listener)),
        Err(source) => Err(FailpointError::Listen { address, source }),
    }
}

/// An async version of [`failpoint!`], whose `sleep` action does not block the thread.
pub async fn reached(name: &'static str) {
    if let Action::Sleep(time) = FAILPOINTS.run(name) {
        tokio::time::sleep(time).await;
    }
}

/// All failpoints and their current terms.
struct Failpoints {
    points: BTreeMap<&'static str, Mutex<Option<Terms>>>,
    /// Number of HTTP responses in flight.
    in_flight_responses: Mutex<usize>,
    response_sent: Condvar,
}

impl Default for Failpoints {
    fn default() -> Self {
        Failpoints {
            points: NAMES.map(|name| (name, Mutex::default())).into(),
            in_flight_responses: Mutex::default(),
            response_sent: Condvar::default(),
        }
    }
}

impl failpoint::Failpoints for Failpoints {
    fn reached(&self, name: &'static str) -> Option<String> {
        match self.run(name) {
            Action::Sleep(time) => thread::sleep(time),
            Action::Fail(text) => return Some(text),
            _ => {}
        }
        None
    }
}

impl Failpoints {
    /// Evaluates a failpoint's terms. If the resulting action is to sleep or to return an error, the caller must carry
    /// it out.
    fn run(&self, name: &'static str) -> Action {
        let mut terms = self.points[name].lock();
        let action = terms.as_mut().map_or(Action::Nothing, Terms::next);
        drop(terms);
        match action {
            Action::Print => println!("failpoint print: {name}"),
            Action::Panic => self.abort_process(name),
            _ => {}
        }
        action
    }

    fn abort_process(&self, name: &str) -> ! {
        let mut in_flight_responses = self.in_flight_responses.lock();
        let has_in_flight = |in_flight_responses: &mut usize| *in_flight_responses > 0;
        self.response_sent.wait_while_for(
            &mut in_flight_responses,
            has_in_flight,
            RESPONSE_DRAIN_TIMEOUT,
        );
        // The logger writes fatal lines synchronously.
        tracing::error!(fatal = true, name, "failpoint panic");
        // Unlike `exit`, this runs no destructors.
        std::process::abort()
    }

    /// Sets a failpoint's terms, or disables it. Returns whether it was enabled before.
    fn set(&self, name: &str, terms: Option<Terms>) -> Result<bool, SetError> {
        let point = self.points.get(name);
        let point = point.ok_or_else(|| SetError::Unknown(name.into()))?;
        let previous_terms = std::mem::replace(&mut *point.lock(), terms);
        Ok(previous_terms.is_some())
    }

    fn set_terms(&self, name: &str, text: &str) -> Result<(), SetError> {
        let terms = Terms::parse(text);
        let terms = terms.ok_or_else(|| SetError::InvalidTerms(name.into(), text.into()))?;
        self.set(name, Some(terms)).map(drop)
    }

    /// Sets failpoints from a list such as `raftBeforeSave=panic;beforeCommit=sleep(10)`.
    fn set_all(&self, list: &str) -> Result<(), SetError> {
        let points = list.split(';').filter(|point| !point.is_empty());
        for point in points {
            let (name, terms) = point
                .split_once('=')
                .ok_or_else(|| SetError::NoTerms(point.into()))?;
            self.set_terms(name, terms)?;
        }
        Ok(())
    }

    /// Handles an HTTP request (gofail: runtime/http.go).
    fn handle_request(&self, method: &Method, path: &str, body: &str) -> (StatusCode, String) {
        let name = path.trim_prefix('/');
        let bad_request = |error: SetError| (StatusCode::BAD_REQUEST, format!("{error}\n"));
        let no_content = |()| (StatusCode::NO_CONTENT, String::new());
        match *method {
            Method::PUT if name.eq_ignore_ascii_case("failpoints") => {
                self.set_all(body).map_or_else(bad_request, no_content)
            }
            Method::PUT => self
                .set_terms(name, body)
                .map_or_else(bad_request, no_content),
            Method::DELETE => match self.set(name, None) {
                Ok(true) => no_content(()),
                Ok(false) => bad_request(SetError::Off(name.into())),
                Err(error) => bad_request(error),
            },
            Method::GET if name.is_empty() => {
                let line = |(name, terms): (&&str, &Mutex<Option<Terms>>)| {
                    format!("{name}={}\n", terms.lock().as_ref().map_or("", Terms::text))
                };
                (StatusCode::OK, self.points.iter().map(line).collect())
            }
            Method::GET => self.handle_get(name),
            _ => (
                StatusCode::METHOD_NOT_ALLOWED,
                "Method not allowed\n".into(),
            ),
        }
    }

    /// Handles `GET /NAME` and `GET /NAME/count`.
    fn handle_get(&self, path: &str) -> (StatusCode, String) {
        let count_target = path.strip_suffix("/count");
        let Some(point) = self.points.get(count_target.unwrap_or(path)) else {
            return (StatusCode::NOT_FOUND, "there is no such failpoint\n".into());
        };
        match (&*point.lock(), count_target) {
            (Some(terms), Some(_)) => (StatusCode::OK, terms.runs().to_string()),
            (Some(terms), None) => (StatusCode::OK, format!("{}\n", terms.text())),
            (None, Some(_)) => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the failpoint is off\n".into(),
            ),
            (None, None) => (StatusCode::NOT_FOUND, "the failpoint is off\n".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use transport_core::failpoint::Failpoints as _;

    use super::*;

    /// Collects the names of all failpoints in the source files under `dir`.
    fn collect_names(dir: &Path, names: &mut BTreeSet<String>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect_names(&path, names);
                continue;
            }
            if path.extension().is_none_or(|extension| extension != "rs") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            for call in ["failpoint!(\"", "failpoints::reached(\""] {
                let points = text.split(call).skip(1);
                names.extend(points.map(|rest| rest.split('"').next().unwrap().to_string()));
            }
        }
    }

    #[test]
    fn the_names_constant_matches_the_failpoints_in_the_source() {
        let mut names = BTreeSet::new();
        for name in ["node-bin", "kvstore", "raft-node", "transport-http"] {
            let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
            collect_names(&workspace.join(name), &mut names);
        }
        assert_eq!(names.into_iter().collect::<Vec<_>>(), NAMES);
    }

    #[test]
    fn http_responses_match_gofail() {
        let failpoints = Failpoints::default();
        for (method, path, body, status, expected_body) in [
            ("GET", "/beforeCommit", "", 404, "the failpoint is off\n"),
            (
                "GET",
                "/beforeCommit/count",
                "",
                500,
                "the failpoint is off\n",
            ),
            ("DELETE", "/beforeCommit", "", 400, "beforeCommit is off\n"),
            ("PUT", "/beforeCommit", "1*off", 204, ""),
            ("GET", "/beforeCommit", "", 200, "1*off\n"),
            ("GET", "/beforeCommit/count", "", 200, "0"),
            (
                "PUT",
                "/beforeCommit",
                "explode",
                400,
                "beforeCommit has invalid terms: \"explode\"\n",
            ),
            ("DELETE", "/beforeCommit", "", 204, ""),
            (
                "PUT",
                "/failpoints",
                "afterCommit=off;;raftAfterSave=print",
                204,
                "",
            ),
            ("GET", "/raftAfterSave", "", 200, "print\n"),
            (
                "PUT",
                "/failpoints",
                "afterCommit",
                400,
                "\"afterCommit\" has no terms\n",
            ),
            (
                "PUT",
                "/unknown",
                "off",
                400,
                "there is no failpoint \"unknown\"\n",
            ),
            (
                "DELETE",
                "/unknown",
                "",
                400,
                "there is no failpoint \"unknown\"\n",
            ),
            (
                "GET",
                "/unknown/count",
                "",
                404,
                "there is no such failpoint\n",
            ),
            ("POST", "/beforeCommit", "off", 405, "Method not allowed\n"),
        ] {
            let method: Method = method.parse().unwrap();
            let (code, text) = failpoints.handle_request(&method, path, body);
            assert_eq!(
                (code.as_u16(), &*text),
                (status, expected_body),
                "{method} {path} {body}"
            );
        }
        let (_, list) = failpoints.handle_request(&Method::GET, "/", "");
        assert!(
            list.starts_with("afterCommit=off\nafterStartDBTxn=\n"),
            "{list}"
        );
        assert_eq!(list.lines().count(), NAMES.len());
    }

    #[test]
    fn a_failpoint_with_a_count_of_one_fires_only_once() {
        let failpoints = Failpoints::default();
        assert_eq!(failpoints.reached("defragdbFail"), None);
        failpoints
            .set_terms("defragdbFail", r#"1*return("no luck")"#)
            .unwrap();
        assert_eq!(failpoints.reached("defragdbFail"), Some("no luck".into()));
        assert_eq!(failpoints.reached("defragdbFail"), None);
    }
}
