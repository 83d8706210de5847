//! `doctor`: diagnoses a node-bin or etcd cluster and explains its findings in plain language.
//!
//! The `observe` module collects data from the members, and `node-checks` evaluates it.
//!
//! Invariant: no request modifies a key or an alarm. All requests work without a leader, except for authentication and
//! `--writers`.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

mod backup;
mod observe;
mod report;
mod writers;

use std::{
    ffi::OsStr,
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use clap::{
    Arg, Args, Command, ValueEnum,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use node_checks::{
    Answer, Cluster, Context, Level, Restart, check_ids, examine_in, may_restart_in, text,
};
use node_cli::{
    ToolError,
    client::{ClientError, Connection},
    output::printed,
    reference::SHARED,
    runtime,
    wrap::fit_terminal,
};
use node_client::Error;
use node_config::human;
use node_go::duration;
use serde_json::{Value, json};
use transport_http::net::PeerUrl;

use self::observe::Observer;
pub use self::observe::{Roster, RosterMember, reason};

/// The non-zero exit statuses of `doctor`.
const UNKNOWN: u8 = 1;
/// The exit status for an invalid argument.
pub const WRONG_ARGUMENT: u8 = 2;
const WARNINGS: u8 = 3;
const PROBLEMS: u8 = 4;

/// The version of the JSON output. It changes only when a field is removed or changes its meaning.
const FORMAT: u32 = 1;

/// Diagnoses problems in a cluster and suggests fixes, without changing anything
#[derive(Args)]
pub struct Doctor {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Args)]
struct Options {
    /// Interval between the two samples taken from each member
    #[arg(long, value_parser = sample, default_value = "10s")]
    sample: Duration,
    /// Comma-separated list of the members' metrics URLs, if the client URLs do not serve metrics
    #[arg(long, value_name = "URLS", conflicts_with_all = ["backup", "writers"])]
    metrics_urls: Vec<String>,
    /// Run only these checks
    #[arg(long, value_name = "ID", value_parser = CheckIds)]
    only: Vec<Ids>,
    /// Skip these checks
    #[arg(long, value_name = "ID", value_parser = CheckIds, hide_possible_values = true)]
    skip: Vec<Ids>,
    /// Also compare the members' data by hash; each member reads its entire database
    #[arg(long)]
    hash: bool,
    /// Lowest severity that makes the command fail; the exit status is 3 for warnings and 4 for problems
    #[arg(long, value_enum, default_value_t = FailOn::Problem)]
    fail_on: FailOn,
    /// Only check whether the member with this name or ID can be stopped safely; exits with 0 for yes and 4 for no
    #[arg(long, value_name = "MEMBER", conflicts_with_all = ["backup", "writers", "only", "skip", "hash"])]
    restart: Option<String>,
    /// Only check that this snapshot file can be restored and matches the cluster's data
    #[arg(long, value_name = "FILE", conflicts_with_all = ["writers", "only", "skip", "hash"])]
    backup: Option<PathBuf>,
    /// Only list the most frequently modified keys in the last 2000 revisions
    #[arg(long, conflicts_with_all = ["only", "skip", "hash"])]
    writers: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Simple)]
    write_out: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum FailOn {
    Problem,
    Warning,
    Never,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Simple,
    Json,
}

/// The check IDs in one `--only` or `--skip` option.
type Ids = Vec<String>;

/// Parses a case-insensitive list of check IDs.
#[derive(Clone)]
struct CheckIds;

impl TypedValueParser for CheckIds {
    type Value = Ids;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        given: &OsStr,
    ) -> Result<Ids, clap::Error> {
        let known = PossibleValuesParser::new(check_ids());
        let given = given.to_string_lossy().to_ascii_lowercase();
        let mut ids: Vec<&str> = human::list(&given).collect();
        // An empty `--only` must not run every check.
        if ids.is_empty() {
            ids.push("");
        }
        let check = |id: &str| known.parse_ref(command, arg, id.as_ref());
        ids.into_iter().map(check).collect()
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(check_ids().map(PossibleValue::new)))
    }
}

/// The result of running `doctor`: its text output, its JSON output and its exit status.
struct Diagnosis {
    text: String,
    json: Value,
    status: u8,
}

/// Parses the `--sample` interval. It must be at least a second, because even a healthy member may appear to make no
/// progress in a shorter time.
fn sample(given: &str) -> Result<Duration, String> {
    let sample = duration::flag(given).map_err(|error| error.to_string())?;
    let usable = Duration::from_secs(1)..=Duration::from_secs(3600);
    Some(sample)
        .filter(|sample| usable.contains(sample))
        .ok_or_else(|| "must be between 1s and 1h".into())
}

impl Doctor {
    /// Adds the options to an `etcdctl` command, whose help lists the connection options separately.
    pub fn in_etcdctl(command: Command) -> Command {
        Connection::augment_args(Options::augment_args(command).next_help_heading(SHARED))
    }

    /// Prints the diagnosis and returns the exit status.
    pub fn run(&self) -> Result<u8, ToolError> {
        let mut verdict = match runtime()?.block_on(self.verdict()) {
            Ok(verdict) => verdict,
            Err(error) => self.failure(&error),
        };
        verdict.json["format"] = FORMAT.into();
        if let Some(error) = verdict.json["error"].as_str() {
            eprintln!("{}", fit_terminal(&format!("Error: {error}")));
        }
        let output = match self.options.write_out {
            Format::Simple if verdict.text.is_empty() => return Ok(verdict.status),
            Format::Simple => fit_terminal(&verdict.text),
            Format::Json => verdict.json.to_string(),
        };
        printed(writeln!(io::stdout(), "{}", output.trim_end()))?;
        Ok(verdict.status)
    }

    async fn verdict(&self) -> Result<Diagnosis, ToolError> {
        let Options { sample, hash, .. } = self.options;
        if let Some(file) = &self.options.backup {
            return backup::check(file, &self.connection).await;
        }
        if self.options.writers {
            return writers::list(&self.connection).await;
        }
        let given = human::list(&node_go::list::items(&self.options.metrics_urls).join(","))
            .map(|url| {
                let url = url.strip_suffix("/metrics").unwrap_or(url);
                // Unlike client URLs, metrics URLs usually do not use TLS.
                node_client::endpoint::parse(url, false).map_err(Error::from)
            })
            .collect::<Result<Vec<PeerUrl>, _>>()?;
        let observer = Observer::find_members(&self.connection, given).await?;
        let Some(wanted) = &self.options.restart else {
            let (cluster, context) = observer.watch(sample, hash).await;
            return Ok(self.findings(&cluster, &context, &observer.unused));
        };
        if let Some(why) = observer.unlisted {
            let answer = Answer::Unknown;
            return Ok(restart(wanted, Restart { answer, why }));
        }
        Ok(match observer.id_of(wanted) {
            Ok(id) => {
                let (cluster, context) = observer.watch(sample, false).await;
                let member = cluster.members.iter().find(|member| member.id == id);
                // The lookup always succeeds, because the ID came from the same member list.
                let member = member.cloned().unwrap_or_default();
                restart(&member.name, may_restart_in(&cluster, &context, &member))
            }
            Err(why) => self.no_answer(WRONG_ARGUMENT, &why),
        })
    }

    fn failure(&self, error: &ToolError) -> Diagnosis {
        let is_wrong = matches!(
            error,
            ToolError::Client(
                ClientError::Password | ClientError::Call(Error::Endpoint(_) | Error::Tls(_))
            )
        );
        let status = if is_wrong { WRONG_ARGUMENT } else { UNKNOWN };
        self.no_answer(status, &error.to_string())
    }

    /// Builds the diagnosis for a failed run. Its JSON has the usual fields, so that scripts can still parse it.
    fn no_answer(&self, status: u8, why: &str) -> Diagnosis {
        let mut json = match &self.options.restart {
            Some(member) => json!({ "member": member, "answer": Answer::Unknown, "why": why }),
            None => {
                json!({ "verdict": "unknown", "members": [], "unlisted": why, "findings": [], "not_possible": [] })
            }
        };
        json["error"] = why.into();
        let text = String::new();
        Diagnosis { text, json, status }
    }

    /// Runs the checks. `unused` explains why some of the specified URLs did not reach a member.
    fn findings(&self, cluster: &Cluster, context: &Context, unused: &[String]) -> Diagnosis {
        let Options {
            only,
            skip,
            sample,
            fail_on,
            ..
        } = &self.options;
        let has = |ids: &[Ids], id: &str| ids.iter().flatten().any(|given| given == id);
        let report = examine_in(cluster, context, |id| {
            (only.is_empty() || has(only, id)) && !has(skip, id)
        });
        let (verdict, status) = match (report.level(), fail_on) {
            (Some(Level::Problem), FailOn::Never) => ("problem", 0),
            (Some(Level::Problem), _) => ("problem", PROBLEMS),
            (Some(Level::Warning), FailOn::Warning) => ("warning", WARNINGS),
            (Some(Level::Warning), _) if !report.is_conclusive() => ("warning", UNKNOWN),
            (Some(Level::Warning), _) => ("warning", 0),
            (Some(Level::Hint) | None, _) if !report.is_conclusive() => ("unknown", UNKNOWN),
            (Some(Level::Hint) | None, _) => ("fine", 0),
        };
        let members = cluster.members.iter().map(|member| {
            let kind = member.value(|now| now.kind);
            json!({ "id": member.id, "name": member.name, "kind": kind, "answers": member.now.is_some() })
        });
        let json = json!({
            "verdict": verdict,
            "sampled_s": sample.as_secs_f64(),
            "members": members.collect::<Vec<_>>(),
            "unlisted": cluster.unlisted,
            "unused": unused,
            "findings": report.findings,
            "not_possible": report.not_possible,
        });
        let text = report::text(cluster, &report, unused, &text::time(sample.as_secs_f64()));
        Diagnosis { text, json, status }
    }
}

fn restart(name: &str, restart: Restart) -> Diagnosis {
    let (says, status) = match restart.answer {
        Answer::Yes => (format!("Yes, {name} can be stopped now."), 0),
        Answer::No => (format!("No, do not stop {name} now."), PROBLEMS),
        Answer::Unknown => (
            format!("It is unknown whether {name} can be stopped now."),
            UNKNOWN,
        ),
    };
    Diagnosis {
        text: format!("{says} {}", restart.why),
        json: json!({ "member": name, "answer": restart.answer, "why": restart.why }),
        status,
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn lists_of_checks_may_have_spaces_capitals_and_a_last_comma() {
        let only = |list: &str| {
            let command = Options::augment_args(Command::new("doctor"));
            let matches = command
                .try_get_matches_from(["doctor", "--only", list])
                .ok()?;
            Some(Options::from_arg_matches(&matches).unwrap().only.concat())
        };
        let ids: Vec<&str> = check_ids().take(2).collect();
        let typed = format!("{} , {},", ids[0], ids[1].to_uppercase());
        assert_eq!(only(&typed).unwrap(), ids);
        assert_eq!([only("nonsense"), only(" ,")], [None, None]);
    }
}
