//! `cargo xtask tutorial`: runs the commands of `tutorial.md` in one shell, and checks their output.
//!
//! An `sh` block is one command. In a `console` block, each `$ ` starts a command, and the other lines are its expected
//! output, in which `…` matches any text. This workflow is faster than a reader, so each command is repeated until its
//! output matches.
//!
//! The shell runs in a sandbox, because the page uses fixed ports and leaves processes running in the background.

use std::{env, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::{Result, ensure};

use crate::{background::BackgroundProcess, debian, process::eventually, sandbox, workspace};

const PAGE: &str = "node-bin/docs/tutorial.md";
/// Timeout for one command, including its retries.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The shell prints this after each command, with the exit status.
const EXIT_MARKER: &str = "the command has ended with ";

#[derive(Debug, PartialEq)]
struct Step {
    command: String,
    output: String,
}

/// Runs the workflow.
pub fn tutorial() -> Result<()> {
    let bin_dir = workspace::target_subdir("tutorial")?;
    if sandbox::is_inside() {
        sandbox::set_up()?;
        return run_all_steps(&bin_dir);
    }
    if workspace::or_skip(sandbox::check().and_then(|()| debian::prometheus_bin_dir()))?.is_none() {
        return Ok(());
    }
    let server = workspace::build_server()?;
    workspace::remove_dir(&bin_dir)?;
    workspace::create_dir(&bin_dir)?;
    for name in ["etcd", "etcdctl"] {
        symlink(&server, bin_dir.join(name))?;
    }
    sandbox::run(sandbox::command()?.arg("tutorial"))
}

fn run_all_steps(bin_dir: &Path) -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = [bin_dir.into(), debian::prometheus_bin_dir()?];
    let path = env::join_paths(dirs.into_iter().chain(env::split_paths(&path)))?;
    let mut bash = workspace::new_command("bash");
    bash.env_clear().env("PATH", path);
    let mut shell =
        BackgroundProcess::start(bash.current_dir(workspace::target_subdir("clusters")?))?;
    for Step { command, output } in parse_steps(&workspace::read(&workspace::root().join(PAGE))?) {
        println!("$ {command}");
        let actual_output = eventually(COMMAND_TIMEOUT, || {
            let actual_output = run(&mut shell, &command)?;
            ensure!(
                matches_pattern(&actual_output, &output),
                "it prints\n{actual_output}and the page has\n{output}"
            );
            Ok(actual_output)
        })?;
        print!("{actual_output}");
    }
    Ok(())
}

/// Returns what a command prints. An exit status other than 0 is an error.
fn run(shell: &mut BackgroundProcess, command: &str) -> Result<String> {
    shell.write_line(&format!(
        "{{ {command}\n}} </dev/null 2>&1; echo {EXIT_MARKER}$?"
    ))?;
    let mut actual_output = String::new();
    loop {
        let line = shell.read_line_within(COMMAND_TIMEOUT)?;
        if let Some(status) = line.strip_prefix(EXIT_MARKER) {
            ensure!(status == "0", "it exits with {status}:\n{actual_output}");
            return Ok(actual_output);
        }
        actual_output += &format!("{}\n", line.trim_end());
    }
}

fn parse_steps(page: &str) -> Vec<Step> {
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

/// Whether a text matches the pattern, in which each `…` matches any text.
fn matches_pattern(text: &str, pattern: &str) -> bool {
    let Some((prefix, remaining_pattern)) = pattern.split_once('…') else {
        return text == pattern;
    };
    text.strip_prefix(prefix).is_some_and(|rest| {
        let mut offsets = rest
            .char_indices()
            .map(|(offset, _)| offset)
            .chain([rest.len()]);
        offsets.any(|offset| matches_pattern(&rest[offset..], remaining_pattern))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_parsed_with_their_expected_output() {
        let steps =
            parse_steps("text\n```sh\na\nb\n```\n$ text\n```console\n$ c\n1\n2\n$ d\n```\n");
        let actual = steps.iter().map(|step| (&*step.command, &*step.output));
        assert!(actual.eq([("a\nb", ""), ("c", "1\n2\n"), ("d", "")]));
    }

    #[test]
    fn only_an_ellipsis_matches_arbitrary_text() {
        assert!(
            matches_pattern("a 1 b 2 b\n", "a … b\n")
                && matches_pattern("ab", "a…b…")
                && matches_pattern("", "")
        );
        assert!(
            !matches_pattern("a 1 b 2\n", "a … b\n")
                && !matches_pattern("x a", "a…")
                && !matches_pattern("a", "")
        );
    }
}
