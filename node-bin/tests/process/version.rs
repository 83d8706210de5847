//! Tests that `--version`, the log and the metrics report the same version and commit.

use std::process::Command;

use crate::{
    member::{MemberProcess, Ports, SERVING, command, node_bin_command},
    tool::output,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
use node_embed::internal::COMMIT;

#[test]
fn version_flag_log_and_metrics_report_the_version_and_commit() {
    let build = format!("node-bin-{VERSION}+{COMMIT}");
    let build = build.trim_end_matches('+');
    let version = output(&mut node_bin_command("--version"));
    assert!(
        version.contains(&format!("\nGit SHA: {build}\n")),
        "{version}"
    );

    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut member = MemberProcess::spawn(command("m", &temp_dir.path().join("m"), ports), ports);
    let log = member.wait_for_log(SERVING);
    assert!(log.iter().any(|line| line["git-sha"] == build), "{log:?}");
    let series = format!("node_bin_build_info{{revision=\"{COMMIT}\",version=\"{VERSION}\"}}");
    assert_eq!(member.metric(&series), Some(1.0));
}

#[test]
#[ignore = "needs git, and a clone"]
fn the_commit_matches_git_head() {
    let head = output(Command::new("git").args(["rev-parse", "HEAD"]));
    assert_eq!(head.get(..10), Some(COMMIT));
}
