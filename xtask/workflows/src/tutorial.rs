//! `cargo xtask tutorial`: types the commands of `tutorial.md` into one shell, and compares what they print.
//!
//! A block of `sh` is one command. In a block of `console`, each `$ ` begins one, and the other lines are its output. There
//! `…` stands for any text. A reader is slower than this program, so a command is repeated until its output fits.
//!
//! The shell runs in a sandbox, because the page names fixed ports and leaves programs in the background.

use std::{env, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::{Result, ensure};

use crate::{background::Background, debian, process::eventually, sandbox, workspace};

const PAGE: &str = "node-bin/docs/tutorial.md";
/// Longest time for one command, with its repetitions.
const DEADLINE: Duration = Duration::from_secs(60);
/// The shell prints this after each command, with the exit status.
const ENDED: &str = "the command has ended with ";

#[derive(Debug, PartialEq)]
struct Step {
    command: String,
    output: String,
}

/// Runs the workflow.
pub fn tutorial() -> Result<()> {
    let links = workspace::folder("tutorial")?;
    if sandbox::is_inside() {
        sandbox::set_up()?;
        return type_all(&links);
    }
    if workspace::or_skip(sandbox::check().and_then(|()| debian::prometheus()))?.is_none() {
        return Ok(());
    }
    let server = workspace::build_server()?;
    workspace::remove_dir(&links)?;
    workspace::create_dir(&links)?;
    for name in ["etcd", "etcdctl"] {
        symlink(&server, links.join(name))?;
    }
    sandbox::run(sandbox::command()?.arg("tutorial"))
}

fn type_all(links: &Path) -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = [links.into(), debian::prometheus()?];
    let path = env::join_paths(folders.into_iter().chain(env::split_paths(&path)))?;
    let mut bash = workspace::program("bash");
    bash.env_clear().env("PATH", path);
    let mut shell = Background::start(bash.current_dir(workspace::folder("clusters")?))?;
    for Step { command, output } in steps(&workspace::read(&workspace::root().join(PAGE))?) {
        println!("$ {command}");
        let printed = eventually(DEADLINE, || {
            let printed = run(&mut shell, &command)?;
            ensure!(
                fits(&printed, &output),
                "it prints\n{printed}and the page has\n{output}"
            );
            Ok(printed)
        })?;
        print!("{printed}");
    }
    Ok(())
}

/// Returns what a command prints. An exit status other than 0 is an error.
fn run(shell: &mut Background, command: &str) -> Result<String> {
    shell.say(&format!("{{ {command}\n}} </dev/null 2>&1; echo {ENDED}$?"))?;
    let mut printed = String::new();
    loop {
        let line = shell.line_within(DEADLINE)?;
        if let Some(status) = line.strip_prefix(ENDED) {
            ensure!(status == "0", "it exits with {status}:\n{printed}");
            return Ok(printed);
        }
        printed += &format!("{}\n", line.trim_end());
    }
}

fn steps(page: &str) -> Vec<Step> {
    let step = |command: &str| Step {
        command: command.trim_end().into(),
        output: String::new(),
    };
    let mut steps = Vec::new();
    let blocks = page.split("```").skip(1).step_by(2);
    for (language, text) in blocks.filter_map(|block| block.split_once('\n')) {
        if language == "sh" {
            steps.push(step(text));
            continue;
        }
        for line in text.lines() {
            match (line.strip_prefix("$ "), steps.last_mut()) {
                (None, Some(last)) => last.output += &format!("{line}\n"),
                (command, _) => steps.push(step(command.unwrap_or(line))),
            }
        }
    }
    steps
}

/// Whether a text is the pattern, with any text for each `…`.
fn fits(text: &str, pattern: &str) -> bool {
    let Some((begin, more)) = pattern.split_once('…') else {
        return text == pattern;
    };
    text.strip_prefix(begin).is_some_and(|rest| {
        let mut places = rest.char_indices().map(|(at, _)| at).chain([rest.len()]);
        places.any(|at| fits(&rest[at..], more))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_of_a_page_has_its_output() {
        let steps = steps("text\n```sh\na\nb\n```\n$ text\n```console\n$ c\n1\n2\n$ d\n```\n");
        let found = steps.iter().map(|step| (&*step.command, &*step.output));
        assert!(found.eq([("a\nb", ""), ("c", "1\n2\n"), ("d", "")]));
    }

    #[test]
    fn only_the_dots_stand_for_other_text() {
        assert!(fits("a 1 b 2 b\n", "a … b\n") && fits("ab", "a…b…") && fits("", ""));
        assert!(!fits("a 1 b 2\n", "a … b\n") && !fits("x a", "a…") && !fits("a", ""));
    }
}
