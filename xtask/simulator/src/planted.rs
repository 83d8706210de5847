//! `--planted`: shows that the simulator finds bugs, by planting known ones in a copy of the server.
//!
//! Each patch in `planted/` activates its bug only if the `PLANTED` environment variable holds its name, so one build
//! covers all bugs.
//!
//! Recovery bugs must be found without a seed, by raft-node's enumeration of crash points.
//!
//! | bug | description | found by |
//! |---|---|---|
//! | `log-not-synced` | the WAL is never synced | agreement, liveness |
//! | `answer-before-disk` | followers acknowledge entries before they are durable | agreement |
//! | `vote-forgotten` | the term and vote are persisted late | agreement |
//! | `meta-before-pages` | the database does not sync its pages before the meta page | liveness |
//! | `read-without-leader` | a linearizable read does not query the leader | real time |
//! | `read-before-apply` | a linearizable read does not wait until its index is applied | real time |
//! | `watch-skips-revision` | a watcher skips a revision when it catches up | watch |
//! | `old-leader-revokes` | a former leader forwards its lease revocations | lease |
//! | `refusal-forces-election` | a follower whose connection is refused starts a transfer campaign instead of a pre-vote | refusal |
//! | `refusal-shortens-lease` | a leader that was elected early treats leases as it would after an ordinary election | lease |
//! | `refusal-denies-lease` | a deposed leader responds "not found" without consulting a quorum | lease |
//! | `lease-keys-unordered` | members delete the keys of a lease in different orders | hash, watch |
//! | `watch-queue-unbounded` | a watcher's queue is unbounded | memory |
//! | `probe-repeats-entries` | each read resends entries to a member whose disk hangs | links |
//! | `window-counts-messages` | up to 512 appends are in flight, regardless of their size | links |
//! | `entries-kept-briefly` | the entries after a snapshot are retained only for a fixed time | links |
//! | `wal-sends-overwritten` | a leader sends an overwritten entry from its WAL | agreement |
//! | `election-ends-snapshot` | a re-elected leader restarts its snapshot transfer | links |
//! | `posted-appends-overtake` | the pipeline posts four appends concurrently | links |
//! | `blocked-leader-is-ready` | a leader that cannot commit stays ready | health |
//! | `healing-keeps-old-id` | with `--heal`, a wiped member starts under its old id | agreement |
//! | `mistake-puts-whole-aside` | with `--mistakes` (as are the next five): intact files that do not match the cluster trigger self-healing | last copy |
//! | `mistake-deletes-old-files` | self-healing deletes the files that the previous healing moved aside | last copy |
//! | `mistake-founds-without-all` | two empty initial members are enough to bootstrap a cluster | last copy |
//! | `mistake-trusts-caller` | a member accepts the cluster id of any peer that contacts it | identity |
//! | `mistake-ready-as-learner` | a self-healing member reports ready while it is still a learner | rollout |
//! | `mistake-yields-to-forgotten` | a forgotten machine causes a sole member that has data to stop | liveness |
//! | `list-bootstraps-without-all` | with `--members-file` (as are the next six): an unresponsive member does not prevent a bootstrap | members file 1 |
//! | `list-ignores-other-copies` | the leader follows only its own copy of the file | members file 2 |
//! | `list-removes-silent-voter` | an unresponsive voter is assumed to have lost its data | members file 4 |
//! | `list-starts-clone` | a member starts Raft on data that has different peer URLs | volumes 1 |
//! | `list-forgets-conflict` | a conflict with another cluster is cleared when that cluster stops responding | volumes 2 |
//! | `list-serves-outdated` | a starting member ignores a peer's newer membership | volumes 3 |
//! | `list-keeps-unlisted-conflict` | a stray server keeps the cluster down after it has been removed from the list | liveness |
//! | `operator-drops-tail` | with `--recovery` (as are the next four): a recovery drops the uncommitted end of the log | recovery 1 |
//! | `operator-serves-unconfirmed` | a restored member serves without comparing its data | recovery 2 |
//! | `operator-votes-empty` | an empty member starts Raft without asking its peers | recovery 3 |
//! | `operator-splits-quorum` | a forced or recovered start ignores its peers' answers | recovery 4 |
//! | `operator-deletes-files` | a recovery deletes the files that it replaces | recovery 5 |
//! | `restart-duplicates-proposal` | with `--restarts`, a transferring leader appends a forwarded proposal twice | KV |
//! | `restart-ignores-announcement` | with `--restarts`, followers ignore the announcement of a transfer | restart |
//! | `leads-before-durable` | a sole voter sends entries before its term is durable | agreement |
//! | `removal-not-synced` | the commit of a member removal is not synced | liveness |
//! | `recovery-ignores-changes` | a member starts with the commit index left by a torn write | crash points |
//! | `recovery-trusts-bootstrap` | a member treats a bootstrap entry as proof that the previous entry is committed | crash points |
//! | `forwarding-ignores-fence` | a former leader forwards a proposal that its origin has already reported as failed | raft |
//! | `wiped-member-serves` | a member keeps running although its cluster shows that it has lost data | real time, KV |
//! | `quiet-leader-stays` | a leader whose disk hangs transfers leadership only after further writes | service: client |
//! | `behind-keeps-watchers` | a member that cannot keep up with the cluster leaves its streams open | service: watch |
//! | `snap-failure-ignored` | a member keeps running when it has no space for a `.snap` file | service: full disk |

use std::{
    fs,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};
use xtask::workspace;

use crate::{
    plan::Plan,
    runner::{Runner, run_all},
};

/// Returns a runner for a simulator whose server has this bug.
pub fn runner(bug: String) -> Result<Runner> {
    let patches = workspace::planted_bugs()?;
    let names = bug_names(&patches);
    if !names.contains(&&*bug) {
        let names = names.join(", ");
        bail!("no planted bug is called `{bug}`; there are {names}");
    }
    Ok(Runner {
        binary: build(&apply_patches(&patches)?)?,
        bug: Some(bug),
    })
}

/// Searches for each bug until a seed finds it.
pub fn find_all(seeds: Range<u64>) -> Result<()> {
    let patches = workspace::planted_bugs()?;
    let patched_dir = apply_patches(&patches)?;
    let binary = build(&patched_dir)?;
    let runner = |bug: Option<&str>| Runner {
        binary: binary.clone(),
        bug: bug.map(Into::into),
    };
    let mut missed_bugs = Vec::new();
    let (recovery_bugs, other_bugs): (Vec<_>, Vec<_>) = bug_names(&patches)
        .into_iter()
        .partition(|name| name.starts_with("recovery-"));
    if let Some(rule) = enumerate_crash_points(&patched_dir, "")? {
        bail!("the crash points also fail without a planted bug: {rule}");
    }
    for name in recovery_bugs {
        match enumerate_crash_points(&patched_dir, name)? {
            Some(rule) => println!("{name:<28} no seed   {rule}"),
            None => bail!("the crash points do not find {name}"),
        }
    }
    for name in other_bugs {
        let run = |plan: &Plan| {
            let run_result = runner(Some(name)).run(plan)?;
            if run_result.failure.is_some() && runner(None).run(plan)?.failure.is_some() {
                bail!(
                    "seed {} also fails without a planted bug",
                    plan.settings.seed
                )
            } else {
                Ok(run_result)
            }
        };
        let plan_for_seed = match name.split('-').next() {
            Some("healing") => Plan::healing_from_seed,
            Some("mistake") => Plan::mistakes_from_seed,
            Some("list") => Plan::members_file_from_seed,
            Some("restart") => Plan::restarts_from_seed,
            Some("operator") => Plan::recovery_from_seed,
            _ => Plan::from_seed,
        };
        let mut ordered_seeds: Vec<u64> = seeds.clone().collect();
        let mut seeds_tried = 0;
        ordered_seeds.sort_by_cached_key(|seed| {
            !likely_scenarios(name).contains(&Plan::scenario_name(*seed))
        });
        let first_failure = run_all(
            ordered_seeds.into_iter().map(plan_for_seed),
            run,
            |plan, run_result| {
                let seed = plan.settings.seed;
                seeds_tried += 1;
                if seeds_tried % 20 == 0 {
                    println!("{name:<28} not found in {seeds_tried} seeds yet");
                }
                run_result
                    .failure
                    .map_or(ControlFlow::Continue(()), |failure| {
                        ControlFlow::Break((seed, failure.rule))
                    })
            },
        )?;
        match first_failure {
            Some((seed, rule)) => println!("{name:<28} seed {seed:<4} {rule}"),
            None => missed_bugs.push(name),
        }
    }
    if missed_bugs.is_empty() {
        Ok(())
    } else {
        bail!("the seeds {seeds:?} do not find {}", missed_bugs.join(", "))
    }
}

/// Returns the scenarios whose seeds are tried first for a bug. Some scenarios occur only once in 200 seeds.
fn likely_scenarios(bug: &str) -> &'static [&'static str] {
    match bug {
        "behind-keeps-watchers" | "quiet-leader-stays" => &["one_unwell"],
        "blocked-leader-is-ready" => &["no_majority_of_disks"],
        "election-ends-snapshot" | "entries-kept-briefly" | "posted-appends-overtake" => {
            &["catching_up"]
        }
        "leads-before-durable" => &["only_voter"],
        "old-leader-revokes" => &["handovers"],
        "window-counts-messages" => &["narrow_link"],
        "probe-repeats-entries" => &["reads_beside_a_hanging_disk"],
        "forwarding-ignores-fence" => &["returning_leaders"],
        "refusal-denies-lease" | "refusal-forces-election" | "refusal-shortens-lease" => {
            &["refusals"]
        }
        "removal-not-synced" => &["one_or_two"],
        "snap-failure-ignored" => &["full_data_disk"],
        "vote-forgotten" => &["elections"],
        "wal-sends-overwritten" => &["overwritten_wals"],
        "watch-queue-unbounded" => &["large"],
        "wiped-member-serves" => &["lost_data"],
        _ => &[],
    }
}

fn bug_names(patches: &[PathBuf]) -> Vec<&str> {
    let names = patches.iter().map(|patch| patch.file_stem()?.to_str());
    names.flatten().collect()
}

/// Runs raft-node's enumeration of crash points with this bug, and returns the first rule that is violated.
fn enumerate_crash_points(patched_dir: &Path, bug: &str) -> Result<Option<String>> {
    let mut cargo = cargo_in(patched_dir, "test --package raft-node --lib crash_points");
    let output = cargo.env("PLANTED", bug).output();
    let output = output.context("cannot run cargo")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    match stdout.lines().find(|line| line.starts_with("raft: ")) {
        None if !output.status.success() => {
            bail!("{stdout}{}", String::from_utf8_lossy(&output.stderr))
        }
        rule => Ok(rule.map(String::from)),
    }
}

/// Returns a copy of the workspace with all patches applied.
fn apply_patches(patches: &[PathBuf]) -> Result<PathBuf> {
    let staging_dir = workspace::target_subdir("planted-draft")?;
    workspace::copy_sources(&workspace::root(), &staging_dir)?;
    // Outside of a repository, git patches the files below its working directory.
    let mut apply = workspace::command("git apply");
    apply.env("GIT_CEILING_DIRECTORIES", workspace::target());
    workspace::run(apply.args(patches).current_dir(&staging_dir))?;
    // With their own version number, these crates can share the target directory and the libraries in it.
    let manifest = staging_dir.join("Cargo.toml");
    let version = env!("CARGO_PKG_VERSION");
    let text = workspace::read(&manifest)?.replacen(version, &format!("{version}+planted"), 1);
    workspace::write(&manifest, text)?;
    // Only files that actually changed are copied here, so a second build has nothing to do.
    let patched_dir = workspace::target_subdir("planted")?;
    workspace::copy_sources(&staging_dir, &patched_dir)?;
    Ok(patched_dir)
}

fn cargo_in(patched_dir: &Path, arguments: &str) -> Command {
    let mut cargo = workspace::cargo(arguments);
    cargo
        .current_dir(patched_dir)
        .env("CARGO_TARGET_DIR", workspace::target());
    cargo
}

/// Builds the simulator in the patched copy.
fn build(patched_dir: &Path) -> Result<PathBuf> {
    let mut cargo = cargo_in(patched_dir, workspace::BUILD_SIMULATOR_ARGS);
    let executable = workspace::executable(&mut cargo, "simulator")?;
    let binary = patched_dir.join("simulator");
    fs::rename(executable, &binary)
        .with_context(|| format!("cannot create {}", binary.display()))?;
    Ok(binary)
}
