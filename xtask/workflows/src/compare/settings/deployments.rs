//! Runs the server the way real deployments and the manual do, with their paths, ports and host names.
//!
//! Each [`Invocation`] runs once with etcd, and with node-bin once per argument, with that argument moved to the front.
//! The [`Effects`] must be equal. Each [`Recipe`] runs commands from the manual and checks their results.
//!
//! Every test case runs in a copy of this binary in its own sandbox, which has an empty root directory and no route to
//! the outside.

mod catalog;
mod clients;
mod effects;
mod host;
mod invocation;
mod manual;
mod recipes;

use std::{
    collections::BTreeSet,
    env,
    io::{Read, Seek},
    path::Path,
    process::{self, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;

use self::{effects::Effects, invocation::Invocation, manual::Manual, recipes::Recipe};
use super::parallel_map;
use crate::{process::Process, sandbox, workspace};

/// Number of concurrent test cases. They mostly wait for elections.
const CONCURRENCY: usize = 6;
/// Timeout of one case.
const CASE_TIMEOUT: Duration = Duration::from_secs(300);
/// The variable that tells the process in a sandbox which case to run.
const CASE_ENV_VAR: &str = "COMPARE_SETTINGS_TRIAL";

/// Runs the invocations and recipes whose names contain `filter`, and prints every failure.
pub fn compare(server: &Path, filter: &str) -> Result<()> {
    let manual = Manual::read()?;
    let mut invocations = invocations(&manual)?;
    invocations.retain(|invocation| invocation.name.contains(filter));
    let mut recipes = Recipe::all()?;
    recipes.retain(|recipe| recipe.name.contains(filter));
    let is_empty = invocations.is_empty() && recipes.is_empty();
    if is_empty || workspace::or_skip(host::check_supported())?.is_none() {
        return Ok(());
    }
    println!(
        "== {} real invocations, and {} recipes from the manual",
        invocations.len(),
        recipes.len()
    );
    let started = Instant::now();
    let expected = parallel_map(&invocations, CONCURRENCY, |invocation| {
        let effects = collect_effects(invocation, None, server);
        print_if_error(effects.with_context(|| format!("{}, with etcd", invocation.name)))
    });
    let expected: Option<Vec<_>> = expected.into_iter().collect();
    let expected = expected.context("an invocation does not work with etcd itself")?;
    let mut cases = Vec::new();
    for (invocation, expected) in invocations.iter().zip(&expected) {
        let first_args = 0..invocation.arguments().len().max(1);
        cases.extend(first_args.map(|first_arg| (invocation, expected, first_arg)));
    }
    let mut outcomes = parallel_map(&cases, CONCURRENCY, |&(invocation, expected, first_arg)| {
        let actual = collect_effects(invocation, Some(first_arg), server);
        let outcome = actual.and_then(|actual| ensure_same_effects(expected, &actual));
        print_if_error(outcome.with_context(|| invocation.describe(first_arg)))
    });
    outcomes.extend(parallel_map(&recipes, CONCURRENCY, |recipe| {
        let outcome = spawn_case(&json!({"name": recipe.name, "server": server}));
        print_if_error(outcome.map(drop).with_context(|| recipe.name.clone()))
    }));
    let failure_count = outcomes.iter().filter(|outcome| outcome.is_none()).count();
    ensure!(
        failure_count == 0,
        "{failure_count} of {} trials failed",
        outcomes.len()
    );
    println!(
        "{} starts have the same effects as with etcd, and {} recipes work, after {:?}",
        cases.len(),
        recipes.len(),
        started.elapsed()
    );
    Ok(())
}

/// Runs the test case assigned to this sandbox, prints its result as JSON, and exits.
pub fn run_case(etcd: &Path) -> Result<()> {
    let case_spec = workspace::parse_json(&env::var(CASE_ENV_VAR).context(CASE_ENV_VAR)?)?;
    let manual = Manual::read()?;
    let recipes = Recipe::all()?;
    let invocations = invocations(&manual)?;
    let server = case_spec["server"].as_str().context("no server is named")?;
    host::enter(Path::new(server), etcd)?;
    if let Some(invocation) = invocations
        .iter()
        .find(|invocation| case_spec["name"] == invocation.name)
    {
        let first_arg = case_spec["front"]
            .as_u64()
            .map(|first_arg| first_arg as usize);
        println!("{}", json!(effects::observe(invocation, first_arg)?));
    } else {
        let recipe = recipes
            .iter()
            .find(|recipe| case_spec["name"] == recipe.name);
        recipe.context("no such trial")?.run(&manual)?;
    }
    process::exit(0)
}

fn invocations(manual: &Manual) -> Result<Vec<Invocation>> {
    let mut all = catalog::all();
    all.extend(manual.invocations()?);
    Ok(all)
}

/// The effects of node-bin with the argument at index `first_arg` moved to the front, or those of etcd if it is `None`.
fn collect_effects(
    invocation: &Invocation,
    first_arg: Option<usize>,
    server: &Path,
) -> Result<Effects> {
    let output =
        spawn_case(&json!({"name": invocation.name, "front": first_arg, "server": server}))?;
    serde_json::from_str(&output).with_context(|| format!("the trial printed {output:?}"))
}

/// Runs a case in a new sandbox, and returns its standard output.
fn spawn_case(case_spec: &serde_json::Value) -> Result<String> {
    let mut outputs = [tempfile::tempfile()?, tempfile::tempfile()?];
    let mut command = sandbox::command()?;
    command
        .args(["compare", "settings"])
        .env(CASE_ENV_VAR, case_spec.to_string())
        // The case names its server, so the sandbox must not run cargo to build one.
        .envs([("SERVER_PROFILE", "dev"), ("XTASK_BUILT", "1")])
        // The sandbox exits when this pipe closes.
        .stdin(Stdio::piped())
        .stdout(outputs[0].try_clone()?)
        .stderr(outputs[1].try_clone()?);
    let status = Process::start(&mut command)?.wait(CASE_TIMEOUT)?;
    let output = &mut outputs[usize::from(!status.success())];
    let mut text = String::new();
    output.rewind()?;
    output.read_to_string(&mut text)?;
    ensure!(status.success(), "{status}: {}", text.trim_end());
    Ok(text)
}

fn ensure_same_effects(expected: &Effects, actual: &Effects) -> Result<()> {
    let mut differences = String::new();
    let subjects: BTreeSet<_> = expected.keys().chain(actual.keys()).collect();
    for subject in subjects {
        let [expected, actual] =
            [expected, actual].map(|effects| effects.get(subject).map_or("absent", String::as_str));
        if expected != actual && !effects::may_differ(subject) {
            differences += &format!("\n  {subject}: {expected} with etcd, {actual} with node-bin");
        }
    }
    if !differences.is_empty() {
        bail!("the effects differ:{differences}");
    }
    Ok(())
}

/// Prints a failure immediately, while the other cases continue.
fn print_if_error<T>(outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|error| println!("{error:#}\n")).ok()
}
