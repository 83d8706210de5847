//! `--planted`: shows that the simulator finds bugs, by planting known ones in a copy of the server.
//!
//! Each patch in `planted/` makes its mistake only if the variable `PLANTED` has its name. So one build serves for all.

use std::{
    fs,
    ops::{ControlFlow, Range},
    path::PathBuf,
};

use anyhow::{Context, Result, bail};
use xtask::workspace;

use crate::{
    plan::Plan,
    runner::{Runner, run_all},
};

/// A simulator whose server has this bug.
pub fn runner(bug: String) -> Result<Runner> {
    let patches = workspace::planted_bugs()?;
    let names = names(&patches);
    if !names.contains(&&*bug) {
        let names = names.join(", ");
        bail!("no planted bug is called `{bug}`; there are {names}");
    }
    let (program, bug) = (build(&patches)?, Some(bug));
    Ok(Runner { program, bug })
}

/// Looks for each bug until a seed finds it.
pub fn find_all(seeds: Range<u64>) -> Result<()> {
    let patches = workspace::planted_bugs()?;
    let program = build(&patches)?;
    let runner = |bug: Option<&str>| Runner {
        program: program.clone(),
        bug: bug.map(Into::into),
    };
    let mut missed = Vec::new();
    for name in names(&patches) {
        let run = |plan: &Plan| {
            let verdict = runner(Some(name)).run(plan)?;
            match verdict.failure.is_some() && runner(None).run(plan)?.failure.is_some() {
                true => bail!(
                    "seed {} also fails without a planted bug",
                    plan.settings.seed
                ),
                false => Ok(verdict),
            }
        };
        let plan_of = match name.split('-').next() {
            Some("healing") => Plan::of_healing,
            Some("mistake") => Plan::of_mistakes,
            _ => Plan::of,
        };
        let found = run_all(seeds.clone().map(plan_of), run, |plan, verdict| {
            let seed = plan.settings.seed;
            if seed % 100 == 99 {
                println!("{name:<28} seed {seed:<4} not yet");
            }
            verdict
                .failure
                .map_or(ControlFlow::Continue(()), |failure| {
                    ControlFlow::Break((seed, failure.rule))
                })
        })?;
        match found {
            Some((seed, rule)) => println!("{name:<28} seed {seed:<4} {rule}"),
            None => missed.push(name),
        }
    }
    match missed.is_empty() {
        true => Ok(()),
        false => bail!("the seeds {seeds:?} do not find {}", missed.join(", ")),
    }
}

fn names(patches: &[PathBuf]) -> Vec<&str> {
    let names = patches.iter().map(|patch| patch.file_stem()?.to_str());
    names.flatten().collect()
}

/// Builds the simulator from a copy of the workspace with all patches.
fn build(patches: &[PathBuf]) -> Result<PathBuf> {
    let draft = workspace::folder("planted-draft")?;
    workspace::copy_sources(&workspace::root(), &draft)?;
    // Outside of a repository, git patches the files below its working directory.
    let mut apply = workspace::command("git apply");
    apply.env("GIT_CEILING_DIRECTORIES", workspace::target());
    workspace::run(apply.args(patches).current_dir(&draft))?;
    // With a version of their own, these crates can share the target directory, and the libraries in it.
    let (manifest, version) = (draft.join("Cargo.toml"), env!("CARGO_PKG_VERSION"));
    let text = workspace::read(&manifest)?.replacen(version, &format!("{version}+planted"), 1);
    workspace::write(&manifest, text)?;
    // Only real changes arrive here, so a second build has nothing to do.
    let copy = workspace::folder("planted")?;
    workspace::copy_sources(&draft, &copy)?;
    let mut cargo = workspace::cargo(workspace::BUILD_SIMULATOR);
    cargo
        .current_dir(&copy)
        .env("CARGO_TARGET_DIR", workspace::target());
    let (built, program) = (
        workspace::executable(&mut cargo, "simulator")?,
        copy.join("simulator"),
    );
    fs::rename(built, &program).with_context(|| format!("cannot create {}", program.display()))?;
    Ok(program)
}
