//! `doctor`: says in sentences what is wrong with a cluster, ours or Go's.
//!
//! [`observe`] asks the members, and `node-checks` judges. Invariant: no request changes a key or an alarm, and all of
//! them work without a leader, except those of a login and of `--writers`.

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
use node_checks::{Answer, Cluster, Level, Restart, check_ids, examine, may_restart, text};
use node_config::human;
use node_go::duration;
use serde_json::{Value, json};

use self::observe::Observer;
use crate::{ToolError, client::Connection, reference::SHARED, runtime};

/// The exit statuses beside 0. The parser has its own for wrong arguments.
const UNKNOWN: u8 = 1;
const WRONG_ARGUMENT: u8 = 2;
const WARNINGS: u8 = 3;
const PROBLEMS: u8 = 4;

/// The version of the JSON output. It changes only if a field goes or changes its meaning.
const FORMAT: u32 = 1;

/// Finds out what is wrong with a cluster, and says what to do; changes nothing
#[derive(Args)]
pub(crate) struct Doctor {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Args)]
struct Options {
    /// Time between the two looks at each member
    #[arg(long, value_parser = sample, default_value = "10s")]
    sample: Duration,
    /// Run only these checks
    #[arg(long, value_name = "ID", value_parser = CheckIds)]
    only: Vec<Ids>,
    /// Leave these checks out
    #[arg(long, value_name = "ID", value_parser = CheckIds, hide_possible_values = true)]
    skip: Vec<Ids>,
    /// Also compare the data of the members; each of them reads its whole database for that
    #[arg(long)]
    hash: bool,
    /// The findings that make the exit status 3 for warnings, or 4 for problems
    #[arg(long, value_enum, default_value_t = FailOn::Problem)]
    fail_on: FailOn,
    /// Only say whether the member with this name or id may stop now; the exit status is 0 for yes and 4 for no
    #[arg(long, value_name = "MEMBER", conflicts_with_all = ["backup", "writers", "only", "skip", "hash"])]
    restart: Option<String>,
    /// Only check that this snapshot file can be restored, and that it holds the data of the cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["writers", "only", "skip", "hash"])]
    backup: Option<PathBuf>,
    /// Only list the keys that the last 2000 revisions have changed most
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

/// The ids in one `--only` or `--skip`.
type Ids = Vec<String>;

/// Parses a list of ids of checks, in any case.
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

/// An answer for people, for scripts, and as an exit status.
struct Verdict {
    text: String,
    json: Value,
    status: u8,
}

/// In less than a second, a member that is well may seem to stand still.
fn sample(given: &str) -> Result<Duration, String> {
    let sample = duration::flag(given).map_err(|error| error.to_string())?;
    let usable = Duration::from_secs(1)..=Duration::from_secs(3600);
    Some(sample)
        .filter(|sample| usable.contains(sample))
        .ok_or_else(|| "it must be from 1s to 1h".into())
}

impl Doctor {
    /// Adds the options to a command of `etcdctl`, whose help lists those of the connection apart.
    pub(crate) fn in_etcdctl(command: Command) -> Command {
        Connection::augment_args(Options::augment_args(command).next_help_heading(SHARED))
    }

    /// Prints the answer, and returns the exit status.
    pub(crate) fn run(&self) -> Result<u8, ToolError> {
        let mut verdict = runtime()?.block_on(self.verdict())?;
        verdict.json["format"] = FORMAT.into();
        let output = match self.options.write_out {
            _ if verdict.status == WRONG_ARGUMENT => {
                eprintln!("Error: {}", verdict.text);
                return Ok(WRONG_ARGUMENT);
            }
            Format::Simple => verdict.text,
            Format::Json => verdict.json.to_string(),
        };
        match writeln!(io::stdout(), "{}", output.trim_end()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(ToolError::Doctor(
                format!("cannot write the output: {error}"),
            )),
            _ => Ok(verdict.status),
        }
    }

    async fn verdict(&self) -> Result<Verdict, ToolError> {
        let Options { sample, hash, .. } = self.options;
        if let Some(file) = &self.options.backup {
            return backup::check(file, &self.connection).await;
        }
        if self.options.writers {
            return writers::list(&self.connection).await;
        }
        let observer = Observer::find_members(&self.connection).await?;
        let Some(wanted) = &self.options.restart else {
            return Ok(self.findings(&observer.watch(sample, hash).await));
        };
        if let Some(why) = observer.unlisted {
            let answer = Answer::Unknown;
            return Ok(restart(wanted, Restart { answer, why }));
        }
        Ok(match observer.id_of(wanted) {
            Ok(id) => {
                let cluster = observer.watch(sample, false).await;
                let member = cluster.members.iter().find(|member| member.id == id);
                // The id is from the same list.
                let member = member.cloned().unwrap_or_default();
                restart(&member.name, may_restart(&cluster, &member))
            }
            Err(text) => Verdict {
                text,
                json: json!({}),
                status: WRONG_ARGUMENT,
            },
        })
    }

    fn findings(&self, cluster: &Cluster) -> Verdict {
        let Options {
            only,
            skip,
            sample,
            fail_on,
            ..
        } = &self.options;
        let has = |ids: &[Ids], id: &str| ids.iter().flatten().any(|given| given == id);
        let report = examine(cluster, |id| {
            (only.is_empty() || has(only, id)) && !has(skip, id)
        });
        let (verdict, status) = match (report.level(), fail_on) {
            (Some(Level::Problem), FailOn::Never) => ("problem", 0),
            (Some(Level::Problem), _) => ("problem", PROBLEMS),
            (Some(Level::Warning), FailOn::Warning) => ("warning", WARNINGS),
            (Some(Level::Warning), _) if cluster.unlisted.is_some() => ("warning", UNKNOWN),
            (Some(Level::Warning), _) => ("warning", 0),
            (Some(Level::Hint) | None, _) if report.is_blind() => ("unknown", UNKNOWN),
            (Some(Level::Hint) | None, _) => ("fine", 0),
        };
        let members = cluster.members.iter().map(|member| {
            let kind = member.value(|now| now.kind);
            json!({ "id": member.id, "name": member.name, "kind": kind, "answers": member.answers() })
        });
        let json = json!({
            "verdict": verdict,
            "sampled_s": sample.as_secs_f64(),
            "members": members.collect::<Vec<_>>(),
            "unlisted": cluster.unlisted,
            "findings": report.findings,
            "not_possible": report.not_possible,
        });
        let text = report::text(cluster, &report, &text::time(sample.as_secs_f64()));
        Verdict { text, json, status }
    }
}

fn restart(name: &str, restart: Restart) -> Verdict {
    let (says, status) = match restart.answer {
        Answer::Yes => (format!("Yes, {name} may stop now."), 0),
        Answer::No => (format!("No, {name} must not stop now."), PROBLEMS),
        Answer::Unknown => (
            format!("It is unknown whether {name} may stop now."),
            UNKNOWN,
        ),
    };
    Verdict {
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
