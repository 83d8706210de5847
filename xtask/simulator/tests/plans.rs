//! Runs the saved plans, each of which once exposed a bug.

#![cfg(target_os = "linux")]

use std::{fs, process::Command};

/// Any code change alters the thread schedule, so each plan is tried with several seeds.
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
        let combined_output = [output.stdout, output.stderr].concat();
        let combined_output = String::from_utf8_lossy(&combined_output);
        assert!(
            output.status.success(),
            "{}\n{combined_output}",
            plan.display()
        );
    }
}

/// These rules rely on log lines to detect when they apply. If such a line changed, they would pass on every run.
#[test]
fn availability_checks_are_active_while_a_disk_hangs() {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_simulator"));
    simulator.args(["--plan", "plans/quiet-leader-hangs.plan"]);
    let stdout = String::from_utf8(simulator.output().unwrap().stdout).unwrap();
    assert!(
        stdout.contains("seconds of service beside a fault"),
        "{stdout}"
    );
}

fn assert_passes(mode: &str, seeds: &str, expected_output: &str) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_simulator"));
    let output = simulator.args([mode, "--seeds", seeds]).output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success() && stdout.contains(expected_output),
        "{stdout}"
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
fn members_self_heal_during_faults() {
    assert_passes("--heal", "0..2", "healings");
}

#[test]
fn cluster_tolerates_old_and_rolled_back_volumes() {
    assert_passes("--members-file", "1..2", "reattached clusters");
    assert_passes("--members-file", "2..3", "rollbacks");
}

#[test]
fn self_healing_guarantees_hold_despite_operator_mistakes() {
    assert_passes("--mistakes", "0..2", "looks for all writes");
}

#[test]
fn recoveries_keep_their_invariants_despite_operator_mistakes() {
    assert_passes("--recovery", "0..4", "staged recoveries");
}
