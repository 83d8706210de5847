//! Backups that contain deltas remain readable, and `prune` protects their parents.
//!
//! The fixture comes from a 0.1.2 member that was killed five times. Each process set `service/a` to its own number,
//! from 0 to 4, and compacted. The last three histories start with a delta of the second history's base.

use std::{assert_matches, fs, path::Path, process::Command, sync::Arc};

use node_backup::{
    Archive, BackupError, ComparisonResult, Destination, History, HistoryId, Name, Target,
};
use tempfile::TempDir;
use transport_http::net::TcpConnector;

use crate::harness::{Member, NOW_MS, collect_warnings, export, open_archive};

/// A cutoff that is after every history.
const FUTURE_CUTOFF: u64 = u64::MAX;
/// Index, among the fixture's histories, of the one that holds the parent snapshot of the deltas.
const PARENT_POSITION: usize = 1;

/// Opens a copy of the fixture.
fn fixture() -> (TempDir, Archive, Vec<History>) {
    let dir = tempfile::tempdir().unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/0.1.2/.");
    let copy_status = Command::new("cp")
        .arg("-R")
        .args([&*source, dir.path()])
        .status();
    assert!(copy_status.unwrap().success());
    let archive = open_archive(dir.path(), &dir.path().join("test-key.txt"));
    let histories = archive.histories().unwrap();
    (dir, archive, histories)
}

fn assert_exports(archive: &Archive, history: &History, target: Target, value: usize) {
    let (_, state) = export(archive, history, target).unwrap();
    assert!(
        state.contains(&format!(r#"[(b"service/a", b"{value}","#)),
        "{state}"
    );
}

/// Prunes the backup, and returns the histories that remain.
fn prune(archive: &Archive) -> Vec<HistoryId> {
    for removal in archive.plan_removals(FUTURE_CUTOFF).unwrap() {
        archive.remove(&removal).unwrap();
    }
    archive
        .histories()
        .unwrap()
        .iter()
        .map(|history| history.id)
        .collect()
}

#[test]
fn a_delta_base_can_be_exported_and_matches_the_previous_history() {
    let (_dir, archive, histories) = fixture();
    for (number, history) in histories.iter().enumerate().skip(PARENT_POSITION + 1) {
        let (base, _) = history.bases[0];
        assert_eq!(base.parent.unwrap().history, histories[PARENT_POSITION].id);
        assert_exports(
            &archive,
            history,
            Target::Before(base.index + 1),
            number - 1,
        );
        assert_exports(&archive, history, Target::End, number);
    }
    let comparisons = archive.compare_histories(None).unwrap();
    let matching = comparisons
        .iter()
        .filter(|comparison| matches!(comparison.result, ComparisonResult::SameState(_)));
    assert_eq!(matching.count(), 4, "{comparisons:?}");
}

#[test]
fn a_truncated_or_missing_parent_fails_its_deltas_and_stops_prune() {
    for is_missing in [false, true] {
        let (dir, archive, histories) = fixture();
        let parent = &histories[PARENT_POSITION];
        let newest = &histories[4];
        let path = dir
            .path()
            .join(Name::Base(parent.id, parent.bases[0].0).to_string());
        if is_missing {
            fs::remove_file(path).unwrap();
        } else {
            let content = fs::read(&path).unwrap();
            fs::write(path, &content[..content.len() / 2]).unwrap();
        }
        for error in [
            archive.verify(newest).err(),
            export(&archive, newest, Target::End).err(),
            archive.plan_removals(FUTURE_CUTOFF).err(),
        ] {
            let error = error.unwrap();
            assert_matches!(error, BackupError::Corrupt { .. }, "{error}");
            assert!(
                error.to_string().contains(&parent.id.to_string()),
                "{error}"
            );
        }
    }
}

#[test]
fn prune_keeps_a_parent_and_does_not_advise_deleting_it() {
    let (_dir, mut archive, histories) = fixture();
    let warnings = collect_warnings(&mut archive);
    let parent = histories[PARENT_POSITION].id;
    let newest = &histories[4];
    // The first run deletes the histories in between, so the second cannot compare the two that remain.
    for _ in 0..2 {
        assert_eq!(prune(&archive), [parent, newest.id]);
        assert_exports(&archive, newest, Target::End, 4);
    }
    let warnings = warnings.take();
    let reason = format!(
        "history {parent}, because backup history {} depends on its base snapshot",
        newest.id
    );
    assert!(
        warnings.contains(&reason) && !warnings.contains("delete"),
        "{warnings}"
    );
}

#[tokio::test]
async fn prune_deletes_a_parent_after_its_deltas_once_a_full_base_replaces_them() {
    let (dir, archive, histories) = fixture();
    let newest = &histories[4];
    NOW_MS.set(newest.end().time_ms + 1000);
    let mut member = Member::from_history(&archive, newest);
    let url = format!("file://{}", dir.path().display());
    let destination = Destination::open(&url, &[], &|_| None, Arc::new(TcpConnector::default()));
    member.start_with(destination.unwrap(), dir.path());
    member.put("upgraded");
    member.wait_until_covered().await;
    member.stop().await;

    let removals = archive.plan_removals(FUTURE_CUTOFF).unwrap();
    let entire_histories = removals.iter().filter(|removal| removal.is_entire_history);
    let order: Vec<_> = entire_histories.map(|removal| removal.history).collect();
    assert_eq!(
        order,
        [4, 3, 2, PARENT_POSITION, 0].map(|position| histories[position].id)
    );
    let retained = archive.history(prune(&archive)[0]).unwrap();
    assert_eq!(
        export(&archive, &retained, Target::End).unwrap(),
        member.states[0]
    );
}
