//! The tree of commands of `cargo xtask`. The programs `xtask`, `workflows`, `simulator` and `codegen` all parse with it.
//!
//! The comments on verbs and options are the help.

mod bench;
mod cost;
mod helm;
mod options;
mod parts;
#[cfg(test)]
mod tests;

use std::{env, path::PathBuf, process::ExitCode};

use anyhow::{Result, anyhow};
use clap::{Command, CommandFactory, Parser};

use self::cost::{NAMESPACES, PROMETHEUS, RUST, cost};
pub use self::{bench::*, helm::*, options::*, parts::*};
use crate::conclusion;

const STATUSES: &str = "`cargo xtask VERB --help` says what a verb needs and how long it takes.

Exit status:
   0  passed
   1  failed, or a bad argument
   2  no verb, or an unknown one
  77  some work was not tried, for example because Go is missing; with CI set, that is a failure";

/// Builds, runs, checks and measures this workspace.
#[derive(Debug, Parser, PartialEq)]
#[command(bin_name = "cargo xtask", disable_help_subcommand = true, after_help = STATUSES)]
#[command(subcommand_value_name = "VERB", subcommand_help_heading = "Verbs")]
pub enum Verb {
    /// Start three members on loopback.
    #[command(after_help = cost(RUST, "a few seconds to start"))]
    Up(Up),
    /// Run tests.
    #[command(after_help = cost(
        "Rust and a C compiler; for the ignored tests also Go, minio, curl, git, GNU tar, strace, ip, namespaces, IPv6 and idle cores",
        "6 minutes; seconds for one crate with --fast"
    ))]
    Test(Test),
    /// Check format, lints, documentation, layers, planted bugs, generated code and tests.
    #[command(after_help = cost("rustfmt, clippy and git", "10 minutes"))]
    Verify {
        /// Leave out the tests.
        #[arg(long)]
        no_tests: bool,
    },
    /// Format, and apply the fixes that lints suggest.
    #[command(after_help = cost("rustfmt and clippy", "3 minutes"))]
    Fix,
    /// Check that each crate builds by itself.
    #[command(after_help = cost(RUST, "a minute for each crate"))]
    Alone(Alone),
    /// Type-check the workspace for macOS on Apple silicon.
    #[command(after_help = cost(
        "`rustup target add aarch64-apple-darwin`, or micromamba to install conda-forge's Rust in target/macos",
        "5 minutes the first time"
    ))]
    Macos,
    /// Check that crates and modules depend only downwards.
    #[command(after_help = cost("git", "10 seconds"))]
    Layers {
        /// Check only the imports, and those of this revision.
        #[arg(long, value_name = "REVISION")]
        at: Option<String>,
    },
    /// Fail if a change of the public API breaks callers.
    #[command(after_help = cost("git, and the whole history", "5 minutes"))]
    Api {
        /// Compare with this revision; by default the last tag, else origin/main, else the first release.
        #[arg(long, value_name = "REVISION")]
        since: Option<String>,
        /// Also list what was added.
        #[arg(long)]
        new: bool,
    },
    /// Check the licences, sources and advisories of all dependencies.
    #[command(after_help = cost("cargo-deny, or micromamba to install it", "10 seconds"))]
    Deny {
        /// Leave out the advisories, which change without a commit.
        #[arg(long)]
        no_advisories: bool,
    },
    /// Build the manual in target/book, and check the links in all Markdown files.
    #[command(after_help = cost("git, and mdBook 0.5 or micromamba to install it", "a few seconds"))]
    Book,
    /// Write the licences of all that the server contains, and a CycloneDX list of it.
    #[command(after_help = cost("Rust from rustup", "a few seconds"))]
    Contents {
        /// The folder for the files.
        dir: PathBuf,
    },
    /// Run the checks that CI lacks, and print one table.
    #[command(after_help = cost(
        "Linux, and all that its workflows need",
        "90 minutes; about 8 hours with --long"
    ))]
    Nightly(Nightly),
    /// Build the Go programs that CI runs; each workflow also builds those that it needs.
    #[command(after_help = cost("Go", "5 minutes, once"))]
    Go,
    /// Generate the protobuf and gRPC code.
    #[command(after_help = cost("Rust", "a few seconds"))]
    Codegen {
        /// Change nothing, and fail if a file is out of date.
        #[arg(long)]
        check: bool,
    },
    /// Run whole clusters with faults in a deterministic simulation.
    #[command(after_help = cost("Linux with glibc", "a second for each seed"))]
    Simulate(Simulate),
    /// The verbs of the program `workflows`.
    #[command(flatten)]
    Workflow(Workflow),
}

/// A verb that needs gRPC clients, TLS or the crates of the workspace.
#[derive(Debug, PartialEq, clap::Subcommand)]
pub enum Workflow {
    /// Kill members under load, then check histories, watches, leases and locks.
    #[command(after_help = cost("Go", "3 minutes; one with --short"))]
    Crash {
        /// Repeat the run with this seed; by default from the clock.
        #[arg(long, value_name = "N")]
        seed: Option<u64>,
        /// Run the smaller form, as CI does.
        #[arg(long)]
        short: bool,
    },
    /// Damage members under load with a small quota; they must recover by themselves. By default `ours`, then `mixed`.
    #[command(after_help = cost("Linux and Go", "an hour"))]
    Soak(Soak),
    /// Measure how long writes stop when the leader is killed.
    #[command(after_help = cost(RUST, "six minutes"))]
    Failover,
    /// Give the same input to Go's server and ours; by default random calls and watches.
    #[command(after_help = cost("Go", "40 minutes"))]
    Compare(Compare),
    /// Run unmodified clients against three members.
    #[command(after_help = cost(
        "Go and curl; without --short also Python, npm, apt and nginx",
        "10 minutes; two with --short"
    ))]
    Clients(Clients),
    /// Run our transport, members and data directories together with Go's.
    #[command(after_help = cost(
        "Linux, Go and apt; for `dns` also ip and namespaces, for `proxies` nginx and haproxy",
        "45 minutes, half of it for `repair`; a few for any other part"
    ))]
    Interop {
        /// Run only this part.
        part: Option<InteropPart>,
        /// Use only etcd 3.6.18.
        #[arg(long)]
        short: bool,
    },
    /// Run etcd's or Kubernetes' own tests against our server; by default etcd's `common` and `e2e`.
    #[command(after_help = cost(NAMESPACES, "15 minutes"))]
    Suites(Suites),
    /// Prove alerts, `doctor` and the console with Prometheus, faults and Chromium; by default `alerts`.
    #[command(after_help = cost(PROMETHEUS, "3 minutes"))]
    Monitoring(Monitoring),
    /// Run the commands of the tutorial as they are written.
    #[command(after_help = cost("Linux, bash, ip, root or user namespaces, and apt to unpack Prometheus", "a minute"))]
    Tutorial,
    /// Install, upgrade, scale, break and restore the Helm chart on a Kubernetes cluster.
    #[command(after_help = cost(
        "helm; without --lint also kubectl, and a test cluster such as kind that has the image and a default StorageClass",
        "15 minutes; seconds with --lint"
    ))]
    Helm(Helm),
    /// Measure our server and Go's in turn, and judge the ratios; by default puts and ranges of one key.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Bench(Bench),
    /// Build a server that is optimised for a recorded load.
    #[command(after_help = cost(
        "`rustup component add llvm-tools`; for the whole load also Go and micromamba",
        "40 minutes for its two builds"
    ))]
    Pgo {
        /// Use this earlier record.
        #[arg(long, value_name = "FILE")]
        profile: Option<PathBuf>,
    },
    /// Give random input to decoders, parsers, the rules for messages and the peer port.
    #[command(after_help = cost("rustup with a nightly compiler; it installs cargo-fuzz", "22 minutes"))]
    Fuzz {
        /// Run only these targets of xtask/fuzz.
        #[arg(value_name = "TARGET")]
        targets: Vec<String>,
        /// The time for each target.
        #[arg(long, value_name = "N", default_value_t = 60)]
        seconds: u64,
    },
    /// Make the packages of a release, and try each.
    #[command(after_help = cost(
        "Linux and cargo-zigbuild; for the trials also root and packages of Debian, which it names",
        "an hour for its builds"
    ))]
    Dist(Dist),
}

/// Parses this program's command line, runs the verb, and returns the exit status.
///
/// A program for a single verb names it in `implied`; its command line has only the arguments.
pub fn run(implied: Option<&str>, run: impl FnOnce(Verb) -> Result<()>) -> ExitCode {
    let words = implied.map(String::from).into_iter();
    let words = verbs_first(words.chain(env::args().skip(1)).collect());
    let name = words.first().map_or("", String::as_str);
    let outcome = match parse(&words) {
        Ok(verb) => run(verb),
        Err(help) if !help.use_stderr() => help.exit(),
        Err(error) if Verb::command().find_subcommand(name).is_none() => {
            eprint!("{}", Verb::command().render_help());
            if !["", "help"].contains(&name) {
                eprint!("\n{error}");
            }
            return ExitCode::from(2);
        }
        Err(error) => {
            let text = error.to_string();
            Err(anyhow!("{}", text.trim_start_matches("error: ").trim_end()))
        }
    };
    conclusion::exit_code(name, outcome)
}

/// Parses the words after `cargo xtask`. Verb and sub-verb must stand before their options.
pub fn parse(words: &[impl AsRef<str>]) -> Result<Verb, clap::Error> {
    Verb::try_parse_from(["xtask"].into_iter().chain(words.iter().map(AsRef::as_ref)))
}

/// Moves verb and sub-verb before all options: clap would refuse `bench --short storms`.
pub fn verbs_first(mut words: Vec<String>) -> Vec<String> {
    let tree = Verb::command();
    let (mut command, mut verbs, mut at) = (&tree, 0, 0);
    while let Some(word) = words.get(at) {
        if let Some(verb) = command.find_subcommand(word) {
            words[verbs..=at].rotate_right(1);
            (command, verbs) = (verb, verbs + 1);
        } else if word == "--" || !word.starts_with('-') {
            break;
        } else if verbs > 0 && takes_value(command, word) {
            at += 1;
        }
        at += 1;
    }
    words
}

/// Whether a value follows this option of a verb or of one of its sub-verbs.
fn takes_value(verb: &Command, option: &str) -> bool {
    let commands = verb.get_subcommands().chain([verb]);
    commands
        .flat_map(Command::get_arguments)
        .filter(|argument| argument.get_action().takes_values())
        .filter_map(|argument| argument.get_long())
        .any(|long| option.strip_prefix("--") == Some(long))
}
