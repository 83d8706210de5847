//! The command tree of `cargo xtask`. The `xtask`, `workflows`, `simulator` and `codegen` binaries all use it to parse
//! their arguments.
//!
//! The doc comments on commands and options are the `--help` text.

mod bench;
mod helm;
mod options;
mod requirements;
mod subcommands;
#[cfg(test)]
mod tests;

use std::{env, path::PathBuf, process::ExitCode};

use anyhow::{Result, anyhow};
use clap::{Command, CommandFactory, FromArgMatches, Parser};

use self::requirements::{NAMESPACES, PROMETHEUS, RUST, requirements_help};
pub use self::{bench::*, helm::*, options::*, subcommands::*};
use crate::outcome;

/// The sections of the top-level help, and the commands in each.
const GROUPS: [(&str, &str); 7] = [
    ("Everyday development", "up test verify fix book codegen"),
    ("Static checks", "released layers deny check-crates macos"),
    ("Fault injection", "simulate crash soak fuzz"),
    ("etcd compatibility", "compare interop clients suites"),
    ("Deployment tests", "monitoring tutorial helm"),
    ("Performance", "bench failover pgo"),
    ("CI and releases", "nightly build-go-tools dist sbom"),
];

const EXIT_STATUS_HELP: &str = "`cargo xtask COMMAND --help` shows what a command needs and how long it takes.

Exit status:
   0  passed
   1  failed, or an argument is invalid
   2  the command is missing or unknown
  77  some checks were skipped (\"not tried\"), for example because Go is missing; a failure if CI is set";

/// Build, run, test and benchmark this workspace.
#[derive(Debug, Parser, PartialEq)]
#[command(bin_name = "cargo xtask", disable_help_subcommand = true, after_help = EXIT_STATUS_HELP)]
pub enum XtaskCommand {
    /// Start a local three-member cluster.
    #[command(after_help = requirements_help(RUST, "a few seconds to start"))]
    Up(Up),
    /// Run the tests of one crate, or of the whole workspace.
    #[command(after_help = requirements_help(
        "Rust and a C compiler; for the ignored tests also Go, minio, curl, git, GNU tar, strace, ip, namespaces, IPv6 and idle cores",
        "10 minutes; seconds for one crate with --fast"
    ))]
    Test(Test),
    /// Run the pre-commit checks: formatting, lints, docs, layers, generated code and tests.
    #[command(after_help = requirements_help("rustfmt, clippy and git", "10 minutes"))]
    Verify {
        /// Skip the tests.
        #[arg(long)]
        no_tests: bool,
    },
    /// Format the code and apply the fixes that lints suggest.
    #[command(after_help = requirements_help("rustfmt and clippy", "3 minutes"))]
    Fix,
    /// Check that each crate builds on its own.
    #[command(after_help = requirements_help(RUST, "a minute per crate"))]
    #[command(alias = "alone")]
    CheckCrates(CheckCrates),
    /// Type-check the workspace for macOS on Apple silicon.
    #[command(after_help = requirements_help(
        "`rustup target add aarch64-apple-darwin`, or micromamba to install conda-forge's Rust in target/macos",
        "5 minutes the first time"
    ))]
    Macos,
    /// Check that crates depend only on lower layers.
    #[command(after_help = requirements_help("git", "10 seconds"))]
    Layers,
    /// Build the examples and doc tests of the last release against the current crates.
    #[command(after_help = requirements_help("git, with the full history", "3 minutes"))]
    Released,
    /// Check the licenses, sources and advisories of all dependencies.
    #[command(after_help = requirements_help("cargo-deny, or micromamba to install it", "10 seconds"))]
    Deny {
        /// Skip security advisories, which can change without a commit.
        #[arg(long)]
        no_advisories: bool,
    },
    /// Build the manual in target/book, and check the links in all Markdown files.
    #[command(after_help = requirements_help("git, and mdBook 0.5 or micromamba to install it", "a few seconds"))]
    Book,
    /// Generate the server's CycloneDX bill of materials and third-party license files.
    #[command(after_help = requirements_help("Rust from rustup", "a few seconds"))]
    #[command(alias = "contents")]
    Sbom {
        /// The output directory.
        dir: PathBuf,
    },
    /// Run the checks that are too slow for CI, and print a summary.
    #[command(after_help = requirements_help(
        "Linux, and everything that its workflows need",
        "90 minutes; about 8 hours with --long"
    ))]
    Nightly(Nightly),
    /// Prebuild etcd and the other Go tools that CI uses, instead of on first use.
    #[command(after_help = requirements_help("Go", "5 minutes, once"))]
    #[command(alias = "go")]
    BuildGoTools,
    /// Generate the protobuf and gRPC code.
    #[command(after_help = requirements_help("Rust", "a few seconds"))]
    Codegen {
        /// Fail if a generated file is out of date, without changing it.
        #[arg(long)]
        check: bool,
    },
    /// Inject faults into clusters in a deterministic simulation.
    #[command(after_help = requirements_help("Linux with glibc", "a second per seed"))]
    Simulate(Simulate),
    /// The verbs of the program `workflows`.
    #[command(flatten)]
    Workflow(Workflow),
}

/// A verb that needs gRPC clients, TLS or the crates of the workspace.
#[derive(Debug, PartialEq, clap::Subcommand)]
pub enum Workflow {
    /// Kill members under load, then check histories, watches, leases and locks.
    #[command(after_help = requirements_help("Go", "3 minutes; one with --short"))]
    Crash {
        /// Reproduce the run with this seed (default: based on the time).
        #[arg(long, value_name = "N")]
        seed: Option<u64>,
        /// Run the shorter version that CI uses.
        #[arg(long)]
        short: bool,
        /// Test this prebuilt server.
        #[arg(long, value_name = "PROGRAM")]
        server: Option<PathBuf>,
    },
    /// Check that corrupt or full members recover under load (default: `uniform`, then `mixed`).
    #[command(after_help = requirements_help("Linux and Go", "an hour"))]
    Soak(Soak),
    /// Measure how long writes are unavailable after the leader is killed.
    #[command(after_help = requirements_help(RUST, "six minutes"))]
    Failover,
    /// Send the same input to node-bin and etcd (default: random requests and watches).
    #[command(after_help = requirements_help("Go", "40 minutes"))]
    Compare(Compare),
    /// Run unmodified etcd clients against a three-member cluster.
    #[command(after_help = requirements_help(
        "Go and curl; without --short also Python, npm, apt and nginx",
        "10 minutes; two with --short"
    ))]
    Clients(Clients),
    /// Test mixed clusters of node-bin and etcd, and exchange data files between them.
    #[command(after_help = requirements_help(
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
    /// Run etcd's or Kubernetes' test suites against node-bin (default: `common` and `e2e`).
    #[command(after_help = requirements_help(NAMESPACES, "15 minutes"))]
    Suites(Suites),
    /// Test the alerts, `doctor` and the console against real faults (default: `alerts`).
    #[command(after_help = requirements_help(PROMETHEUS, "3 minutes"))]
    Monitoring(Monitoring),
    /// Run the tutorial's commands and check their output.
    #[command(after_help = requirements_help("Linux, bash, ip, root or user namespaces, and apt to unpack Prometheus", "a minute"))]
    Tutorial,
    /// Install, upgrade, scale, break and restore the Helm chart on a Kubernetes cluster.
    #[command(after_help = requirements_help(
        "helm; without --lint also kubectl, and a test cluster such as kind that has the image and a default StorageClass",
        "15 minutes; seconds with --lint"
    ))]
    Helm(Helm),
    /// Benchmark node-bin against etcd (default: single-key puts and ranges).
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Bench(Bench),
    /// Build the server with profile-guided optimization.
    #[command(after_help = requirements_help(
        "`rustup component add llvm-tools`; for the full workload also Go and micromamba",
        "40 minutes for its two builds"
    ))]
    Pgo {
        /// Use this profile instead of recording one.
        #[arg(long, value_name = "FILE")]
        profile: Option<PathBuf>,
    },
    /// Fuzz the decoders, parsers, message validation and the peer port.
    #[command(after_help = requirements_help("a C++ compiler; it installs cargo-fuzz", "40 minutes"))]
    Fuzz {
        /// Run only these targets of xtask/fuzz.
        #[arg(value_name = "TARGET")]
        targets: Vec<String>,
        /// How long to run each target.
        #[arg(long, value_name = "N", default_value_t = 60)]
        seconds: u64,
    },
    /// Build and test the release packages.
    #[command(after_help = requirements_help(
        "Linux and cargo-zigbuild; to test the packages, also root and the Debian packages that it lists",
        "an hour for its builds"
    ))]
    Dist(Dist),
}

/// Parses this process's command line, runs the command, and returns the exit status.
///
/// A binary that implements a single command names it in `implied_command`; its command line holds only the arguments.
pub fn run(
    implied_command: Option<&str>,
    run: impl FnOnce(XtaskCommand) -> Result<()>,
) -> ExitCode {
    let args = implied_command.map(String::from).into_iter();
    let args = move_subcommands_first(args.chain(env::args().skip(1)).collect());
    let name = args.first().map_or("", String::as_str);
    let outcome = match parse(&args) {
        Ok(command) => run(command),
        Err(help) if !help.use_stderr() => help.exit(),
        Err(error) if XtaskCommand::command().find_subcommand(name).is_none() => {
            eprint!("{}", command_with_grouped_help().render_help());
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
    outcome::exit_code(name, outcome)
}

/// Parses the arguments after `cargo xtask`. The command and subcommand must precede their options.
pub fn parse(args: &[impl AsRef<str>]) -> Result<XtaskCommand, clap::Error> {
    let args = ["xtask"].into_iter().chain(args.iter().map(AsRef::as_ref));
    XtaskCommand::from_arg_matches(&command_with_grouped_help().try_get_matches_from(args)?)
}

/// Returns the command tree with a help template for [`GROUPS`], because clap lists all subcommands under one heading.
fn command_with_grouped_help() -> Command {
    let tree = XtaskCommand::command();
    let mut help = String::from("{about}\n\n{usage-heading} {usage}");
    for (heading, names) in GROUPS {
        help += &format!("\n\n{heading}:");
        for name in names.split(' ') {
            let about = tree.find_subcommand(name).and_then(Command::get_about);
            help.extend(about.map(|about| format!("\n  {name:16}{about}")));
        }
    }
    tree.help_template(help + "{after-help}")
}

/// Moves the command and subcommand in front of all options, because clap would reject `bench --short storms`.
pub fn move_subcommands_first(mut args: Vec<String>) -> Vec<String> {
    let tree = XtaskCommand::command();
    let mut command = &tree;
    let mut subcommand_count = 0;
    let mut index = 0;
    while let Some(arg) = args.get(index) {
        if let Some(subcommand) = command.find_subcommand(arg) {
            args[subcommand_count..=index].rotate_right(1);
            command = subcommand;
            subcommand_count += 1;
        } else if arg == "--" || !arg.starts_with('-') {
            break;
        } else if subcommand_count > 0 && takes_value(command, arg) {
            index += 1;
        }
        index += 1;
    }
    args
}

/// Whether this option of a command, or of one of its subcommands, takes a value.
fn takes_value(command: &Command, option: &str) -> bool {
    let commands = command.get_subcommands().chain([command]);
    commands
        .flat_map(Command::get_arguments)
        .filter(|argument| argument.get_action().takes_values())
        .filter_map(|argument| argument.get_long())
        .any(|long| option.strip_prefix("--") == Some(long))
}
