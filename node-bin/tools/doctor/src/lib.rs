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
use node_checks::{Cluster, Level, Restart, Verdict, check_ids, examine, may_restart, text};
use node_cli::{
    ToolError,
    client::{ClientError, Connection},
    output::ignore_broken_pipe,
    reference::GLOBAL_OPTIONS_HEADING,
    runtime,
    wrap::fit_terminal,
};
use node_client::Error;
use node_config::lenient;
use node_go::duration;
use serde_json::{Value, json};
use transport_http::net::PeerUrl;

use self::observe::Observer;
pub use self::observe::{Roster, RosterMember, reason};

/// The non-zero exit statuses of `doctor`.
const UNKNOWN: u8 = 1;
/// The exit status for an invalid argument.
pub const INVALID_ARGUMENT: u8 = 2;
const WARNINGS: u8 = 3;
const PROBLEMS: u8 = 4;

/// The version of the JSON output. It changes only when a field is removed or changes its meaning.
const JSON_FORMAT_VERSION: u32 = 1;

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
    #[arg(long, value_parser = parse_sample_interval, default_value = "10s")]
    sample: Duration,
    /// Comma-separated list of the members' metrics URLs, if the client URLs do not serve metrics
    #[arg(long, value_name = "URLS", conflicts_with_all = ["backup", "writers"])]
    metrics_urls: Vec<String>,
    /// Send credentials to all advertised client URLs, even to those without TLS
    #[arg(long)]
    cluster: bool,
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
        value: &OsStr,
    ) -> Result<Ids, clap::Error> {
        let parser = PossibleValuesParser::new(check_ids());
        let value = value.to_string_lossy().to_ascii_lowercase();
        let mut ids: Vec<&str> = lenient::list(&value).collect();
        // An empty `--only` must not run every check.
        if ids.is_empty() {
            ids.push("");
        }
        let check = |id: &str| parser.parse_ref(command, arg, id.as_ref());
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
fn parse_sample_interval(text: &str) -> Result<Duration, String> {
    let sample = duration::flag(text).map_err(|error| error.to_string())?;
    let valid_range = Duration::from_secs(1)..=Duration::from_secs(3600);
    Some(sample)
        .filter(|sample| valid_range.contains(sample))
        .ok_or_else(|| "must be between 1s and 1h".into())
}

impl Doctor {
    /// Adds the options to an `etcdctl` command, whose help lists the connection options separately.
    pub fn in_etcdctl(command: Command) -> Command {
        Connection::augment_args(
            Options::augment_args(command).next_help_heading(GLOBAL_OPTIONS_HEADING),
        )
    }

    /// Prints the diagnosis and returns the exit status.
    pub fn run(&self) -> Result<u8, ToolError> {
        let mut diagnosis = match runtime()?.block_on(self.diagnose()) {
            Ok(diagnosis) => diagnosis,
            Err(error) => self.failure(&error),
        };
        diagnosis.json["format"] = JSON_FORMAT_VERSION.into();
        if let Some(error) = diagnosis.json["error"].as_str() {
            eprintln!("{}", fit_terminal(&format!("Error: {error}")));
        }
        let output = match self.options.write_out {
            Format::Simple if diagnosis.text.is_empty() => return Ok(diagnosis.status),
            Format::Simple => fit_terminal(&diagnosis.text),
            Format::Json => diagnosis.json.to_string(),
        };
        ignore_broken_pipe(writeln!(io::stdout(), "{}", output.trim_end()))?;
        Ok(diagnosis.status)
    }

    async fn diagnose(&self) -> Result<Diagnosis, ToolError> {
        let Options { sample, hash, .. } = self.options;
        if let Some(file) = &self.options.backup {
            return backup::check(file, &self.connection, self.options.cluster).await;
        }
        if self.options.writers {
            return writers::list(&self.connection).await;
        }
        let metrics_urls =
            lenient::list(&node_go::list::items(&self.options.metrics_urls).join(","))
                .map(|url| {
                    let url = url.trim_suffix("/metrics");
                    // Unlike client URLs, metrics URLs usually do not use TLS.
                    node_client::endpoint::parse(url, false).map_err(Error::from)
                })
                .collect::<Result<Vec<PeerUrl>, _>>()?;
        let observer =
            Observer::find_members(&self.connection, metrics_urls, self.options.cluster).await?;
        let Some(name_or_id) = &self.options.restart else {
            let cluster = observer.sample_cluster(sample, hash).await;
            return Ok(self.findings(&cluster, &observer.unused_url_reasons));
        };
        if let Some(reason) = observer.unlisted_reason {
            let verdict = Verdict::Unknown;
            return Ok(restart_diagnosis(name_or_id, Restart { verdict, reason }));
        }
        Ok(match observer.resolve_member_id(name_or_id) {
            Ok(id) => {
                let cluster = observer.sample_cluster(sample, false).await;
                let member = cluster.members.iter().find(|member| member.id == id);
                // The lookup always succeeds, because the ID came from the same member list.
                let member = member.cloned().unwrap_or_default();
                restart_diagnosis(&member.name, may_restart(&cluster, &member))
            }
            Err(reason) => self.error_diagnosis(INVALID_ARGUMENT, &reason),
        })
    }

    fn failure(&self, error: &ToolError) -> Diagnosis {
        let is_invalid_argument = matches!(
            error,
            ToolError::Client(
                ClientError::Password | ClientError::Rpc(Error::Endpoint(_) | Error::Tls(_))
            )
        );
        let status = if is_invalid_argument {
            INVALID_ARGUMENT
        } else {
            UNKNOWN
        };
        self.error_diagnosis(status, &error.to_string())
    }

    /// Builds the diagnosis for a failed run. Its JSON has the usual fields, so that scripts can still parse it.
    fn error_diagnosis(&self, status: u8, reason: &str) -> Diagnosis {
        let mut json = match &self.options.restart {
            Some(member) => json!({ "member": member, "answer": Verdict::Unknown, "why": reason }),
            None => {
                json!({ "verdict": "unknown", "members": [], "unlisted": reason, "findings": [], "not_possible": [] })
            }
        };
        json["error"] = reason.into();
        let text = String::new();
        Diagnosis { text, json, status }
    }

    /// Runs the checks. `unused` explains why some of the specified URLs did not reach a member.
    fn findings(&self, cluster: &Cluster, unused: &[String]) -> Diagnosis {
        let Options {
            only,
            skip,
            sample,
            fail_on,
            ..
        } = &self.options;
        let contains_id =
            |ids: &[Ids], id: &str| ids.iter().flatten().any(|listed_id| listed_id == id);
        let report = examine(cluster, |id| {
            // This check compares the hashes.
            (self.options.hash && id == "corrupt")
                || ((only.is_empty() || contains_id(only, id)) && !contains_id(skip, id))
        });
        let is_hash_missing = self.options.hash && !report::has_compared_hashes(cluster);
        let is_conclusive = report.is_conclusive() && !is_hash_missing;
        let (verdict, status) = match (report.level(), fail_on) {
            (Some(Level::Problem), FailOn::Never) if is_hash_missing => ("problem", UNKNOWN),
            (Some(Level::Problem), FailOn::Never) => ("problem", 0),
            (Some(Level::Problem), _) => ("problem", PROBLEMS),
            (Some(Level::Warning), FailOn::Warning) => ("warning", WARNINGS),
            (Some(Level::Warning), _) if !is_conclusive => ("warning", UNKNOWN),
            (Some(Level::Warning), _) => ("warning", 0),
            (Some(Level::Hint) | None, _) if !is_conclusive => ("unknown", UNKNOWN),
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
        let mut text = report::render(cluster, &report, unused, &text::time(sample.as_secs_f64()));
        if is_hash_missing {
            text += "The data was not compared in full: that needs comparable hashes from all members, and at least two.\n";
        }
        Diagnosis { text, json, status }
    }
}

fn restart_diagnosis(name: &str, restart: Restart) -> Diagnosis {
    let (summary, status) = match restart.verdict {
        Verdict::Yes => (format!("Yes, {name} can be stopped now."), 0),
        Verdict::No => (format!("No, do not stop {name} now."), PROBLEMS),
        Verdict::Unknown => (
            format!("It is unknown whether {name} can be stopped now."),
            UNKNOWN,
        ),
    };
    Diagnosis {
        text: format!("{summary} {}", restart.reason),
        json: json!({ "member": name, "answer": restart.verdict, "why": restart.reason }),
        status,
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn check_lists_may_have_spaces_uppercase_and_a_trailing_comma() {
        let only = |list: &str| {
            let command = Options::augment_args(Command::new("doctor"));
            let matches = command
                .try_get_matches_from(["doctor", "--only", list])
                .ok()?;
            Some(Options::from_arg_matches(&matches).unwrap().only.concat())
        };
        let ids: Vec<&str> = check_ids().take(2).collect();
        let input = format!("{} , {},", ids[0], ids[1].to_uppercase());
        assert_eq!(only(&input).unwrap(), ids);
        assert_eq!([only("nonsense"), only(" ,")], [None, None]);
    }
}
