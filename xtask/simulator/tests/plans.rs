//! The saved plans: each has shown a bug.

#![cfg(target_os = "linux")]

use std::{fs, process::Command};

/// Each change of the code changes the order of threads, so a plan is tried with several orders.
const SEEDS: &str = "0..12";

#[test]
fn no_saved_plan_fails() {
    let plans: Vec<_> = fs::read_dir("plans").unwrap().collect();
    assert!(!plans.is_empty());
    for plan in plans {
        let mut simulator = Command::new(env!("CARGO_BIN_EXE_simulator"));
        simulator.args(["--seeds", SEEDS, "--plan"]);
        let plan = plan.unwrap().path();
        let output = simulator.arg(&plan).output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(output.status.success(), "{}\n{printed}", plan.display());
    }
}

/// These rules learn from lines of the log when they apply. If a line changes, they would pass each run.
#[test]
fn the_rules_of_service_apply_beside_a_hanging_disk() {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_simulator"));
    simulator.args(["--plan", "plans/quiet-leader-hangs.plan"]);
    let printed = String::from_utf8(simulator.output().unwrap().stdout).unwrap();
    assert!(
        printed.contains("seconds of service beside a fault"),
        "{printed}"
    );
}

fn assert_passes(mode: &str, seeds: &str, shown: &str) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_simulator"));
    let output = simulator.args([mode, "--seeds", seeds]).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success() && printed.contains(shown),
        "{printed}"
    );
}

#[test]
fn replicas_pass_a_plan_with_faults() {
    assert_passes("--replica", "0..2", "answered requests");
}

#[test]
fn graceful_restarts_of_servers_and_replicas_fail_no_request() {
    assert_passes("--restarts", "0..4", "answered requests");
}

#[test]
fn members_heal_beside_faults() {
    assert_passes("--heal", "0..2", "healings");
}

#[test]
fn old_and_rolled_back_volumes_do_not_harm_a_cluster() {
    assert_passes("--members-file", "1..2", "reattached clusters");
    assert_passes("--members-file", "2..3", "rollbacks");
}

#[test]
fn healing_keeps_its_promises_beside_mistakes() {
    assert_passes("--mistakes", "0..2", "looks for all writes");
}
