//! Runs each simulation scenario with many seeds.

use super::*;

/// Prints the seed of a run that panics.
struct SeedGuard(u64, &'static str);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{} failed with seed {}", self.1, self.0);
        }
    }
}

const BASELINE: Scenario = Scenario {
    loss: 10,
    duplication: 10,
    delay_ms_max: 10,
    stall: 1,
    propose: 300,
    read: 100,
    ..Scenario::NO_FAULTS
};

const FAULTY: Scenario = Scenario {
    loss: 50,
    duplication: 30,
    delay_ms_max: 40,
    crash: 1,
    stop: 1,
    partition: 4,
    stall: 10,
    install_ms_max: 500,
    snapshot_count: 15,
    ..BASELINE
};

fn run(name: &'static str, seeds: std::ops::Range<u64>, scenario: &Scenario) -> Vec<World> {
    let end = seeds.start + (seeds.end - seeds.start) * seeds_factor();
    (seeds.start..end)
        .map(|seed| {
            let _seed = SeedGuard(seed, name);
            let mut world = World::new(seed, scenario.clone());
            for _ in 0..3_000 {
                world.inject_requests_and_faults();
                world.step();
            }
            world.heal();
            world.check_final_state();
            world
        })
        .collect()
}

fn totals(worlds: &[World]) -> (usize, usize, usize, usize) {
    let sum = |count: &dyn Fn(&World) -> usize| worlds.iter().map(count).sum();
    (
        sum(&|w| w.acknowledged.len()),
        sum(&|w| w.failed.len()),
        sum(&|w| w.completed_reads),
        sum(&|w| w.snapshots_sent),
    )
}

#[test]
fn nearly_all_requests_succeed_without_faults() {
    let worlds = run("fair", 0..20, &BASELINE);
    let (acknowledged, _, reads, _) = totals(&worlds);
    let proposed: usize = worlds.iter().map(|w| w.next_id as usize).sum();
    assert!(
        (acknowledged + reads) * 10 > proposed * 8,
        "{acknowledged} and {reads} of {proposed}"
    );
}

#[test]
fn no_acknowledged_proposal_is_lost_under_faults() {
    let worlds = run("storm", 0..120, &FAULTY);
    let (acknowledged, failed, reads, snapshots) = totals(&worlds);
    println!("{acknowledged} acknowledged, {failed} failed, {reads} reads, {snapshots} snapshots");
    assert!(acknowledged > 20_000 && reads > 2_000 && snapshots > 50 && failed > 50);
}

#[test]
fn membership_changes_survive_faults() {
    let scenario = Scenario {
        conf_change: 50,
        crash: 1,
        partition: 2,
        stall: 4,
        loss: 20,
        delay_ms_max: 15,
        ..FAULTY
    };
    let worlds = run("changes", 1000..1120, &scenario);
    let acknowledged_changes = |w: &World| {
        let changes = w.conf_change_ids.iter();
        changes.filter(|c| w.acknowledged.contains_key(c)).count()
    };
    let changes: usize = worlds.iter().map(acknowledged_changes).sum();
    let members = worlds.iter().flat_map(|w| w.members.values());
    let removed = members.filter(|m| m.has_left).count();
    println!("{changes} changes, {removed} left");
    assert!(changes > 300 && removed > 50);
}

#[test]
fn members_catch_up_across_several_conf_changes_without_a_snapshot() {
    let scenario = Scenario {
        members: 5,
        conf_change: 100,
        crash: 4,
        propose: 30,
        snapshot_count: 10_000,
        append_entries_max: 1000,
        ..BASELINE
    };
    let worlds = run("missed changes", 6000..6030, &scenario);
    let (acknowledged, _, _, snapshots) = totals(&worlds);
    assert!(acknowledged > 1000 && snapshots == 0, "{acknowledged}");
}

#[test]
fn delayed_proposals_are_never_committed_after_being_reported_as_failed() {
    let scenario = Scenario {
        late_proposal: 200,
        transfer: 2,
        partition: 3,
        crash: 1,
        ..BASELINE
    };
    let worlds = run("late proposals", 7000..7030, &scenario);
    let lost: usize = worlds.iter().map(|world| world.leader_lost_count).sum();
    assert!(lost > 100, "{lost}");
}

#[test]
fn clusters_of_one_two_and_five_members_survive_faults() {
    for members in [1, 2, 5] {
        let scenario = Scenario { members, ..FAULTY };
        run("size", 2000..2020, &scenario);
    }
}

#[test]
fn no_acknowledged_proposal_is_lost_on_faulty_disks() {
    let scenario = Scenario {
        disk_fails: true,
        disk_full: 2,
        crash: 4,
        ..FAULTY
    };
    let worlds = run("files", 3000..3060, &scenario);
    let (acknowledged, _, _, snapshots) = totals(&worlds);
    let failed: usize = worlds.iter().map(|w| w.failed_writes).sum();
    let boots: u64 = worlds
        .iter()
        .flat_map(|w| w.members.values())
        .map(|m| m.boot_count)
        .sum();
    println!(
        "{acknowledged} acknowledged, {snapshots} snapshots, {boots} boots, {failed} failed writes"
    );
    assert!(acknowledged > 4_000 && boots > 500 && failed > 20);
}

/// The usual way to grow a cluster: a single voter adds learners and promotes them.
#[test]
fn a_sole_voter_and_its_learners_never_diverge() {
    let scenario = Scenario {
        members: 1,
        conf_change: 20,
        crash: 4,
        stall: 20,
        loss: 10,
        partition: 0,
        ..FAULTY
    };
    let worlds = run("learners", 4000..4040, &scenario);
    let has_replicated = |world: &&World| world.entries.keys().any(|(index, _)| *index > 50);
    assert!(worlds.iter().filter(has_replicated).count() > 20);
}

#[test]
fn a_slow_snapshot_installation_does_not_delay_an_election() {
    // Elections time out after 100 to 200 ms, and one split vote is possible.
    let scenario = Scenario {
        install_ms_max: 6_000,
        leaderless_ms_max: 450,
        crash: 2,
        loss: 0,
        stall: 0,
        snapshot_count: 15,
        ..BASELINE
    };
    let worlds = run("installs", 5000..5040, &scenario);
    let (_, _, _, snapshots) = totals(&worlds);
    assert!(snapshots > 20, "{snapshots}");
}

#[test]
fn a_run_is_deterministic_for_a_given_seed() {
    let digest = |seed| {
        let world = run("twice", seed..seed + 1, &FAULTY)
            .pop()
            .expect("one run");
        (
            world.applied_requests,
            world.acknowledged,
            world.now,
            world.completed_reads,
        )
    };
    assert_eq!(digest(7), digest(7));
    assert_ne!(digest(7), digest(8));
}
