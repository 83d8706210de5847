//! Invariant 4: nothing goes without a verified, newer backup that stays.

use std::fs;

use kvstore::Request;
use node_backup::{BackupError, HistoryId, Name, Removal, Target};
use testkit::request;
use transport_core::raftpb::{ConfChangeType, EntryType};

use crate::rig::{Folder, Member, NOW_MS, RULES, export};

/// The cutoff of a clock that is far ahead.
const FUTURE: u64 = u64::MAX;

fn prune(folder: &Folder, cutoff_ms: u64) -> Vec<Removal> {
    let archive = folder.archive();
    let removals = archive.plan_removals(cutoff_ms).unwrap();
    for removal in &removals {
        archive.remove(removal).unwrap();
    }
    removals
}

fn histories(folder: &Folder) -> usize {
    folder.archive().histories().unwrap().len()
}

/// Two histories. The second one has several bases.
async fn restarted(folder: &Folder) -> Member {
    let mut member = Member::new(1, RULES, 0);
    member.send_history(folder, 2).await;
    member.start(folder);
    member.covered().await;
    member.put("before");
    member.next_base(folder).await;
    member.put("after");
    member.stop().await;
    member
}

#[tokio::test]
async fn every_state_since_the_cutoff_stays() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    member.put("old");
    member.next_base(&folder).await;
    member.put("at the cutoff");
    member.covered().await;
    let cutoff = NOW_MS.get();
    let first = member.now().0;
    member.put("new");
    member.next_base(&folder).await;
    member.stop().await;
    let foreign = folder.path(format!("{}/log/notes.txt", folder.newest().id));
    fs::write(&foreign, "not ours").unwrap();

    assert!(prune(&folder, 0).is_empty());
    assert_eq!(prune(&folder, cutoff).len(), 1);
    assert!(prune(&folder, cutoff).is_empty());
    let archive = folder.archive();
    let history = folder.newest();
    for index in first..=member.now().0 {
        assert_eq!(
            export(&archive, &history, Target::Before(index + 1)).unwrap(),
            member.after(index)
        );
    }
    export(&archive, &history, Target::Before(3)).unwrap_err();
    assert!(foreign.exists());
}

#[tokio::test]
async fn segments_in_an_emptied_bucket_stay_and_hinder_nothing() {
    let folder = Folder::new(false);
    restarted(&folder).await;
    let newest = folder.newest();
    let segment = newest.segments[0].0;
    let other = HistoryId(1);
    let path = folder.path(Name::Segment(other, segment));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "a segment").unwrap();
    assert!(!prune(&folder, FUTURE).is_empty());
    assert!(path.exists());
}

#[tokio::test]
async fn the_last_backup_survives_a_wrong_clock_and_a_kill_at_any_point() {
    let folder = Folder::new(true);
    let member = restarted(&folder).await;
    let archive = folder.archive();
    // Each round is a new run that is killed after one deletion.
    while let Some(mut removal) = archive.plan_removals(FUTURE).unwrap().pop() {
        removal.objects.truncate(1);
        archive.remove(&removal).unwrap();
        assert_eq!(
            export(&archive, &folder.newest(), Target::End).unwrap(),
            member.now()
        );
        for history in archive
            .histories()
            .unwrap()
            .iter()
            .filter(|own| !own.bases.is_empty())
        {
            archive.verify(history).unwrap();
        }
    }
    assert_eq!(fs::read_dir(folder.path("")).unwrap().count(), 1);
    assert_eq!(folder.newest().bases.len(), 1);
}

#[tokio::test]
async fn a_bad_base_or_segment_ends_it_before_any_deletion() {
    let folder = Folder::new(false);
    restarted(&folder).await;
    let history = folder.newest();
    let base = Name::Base(history.id, history.bases.last().unwrap().0);
    let segment = Name::Segment(history.id, history.segments.last().unwrap().0);
    for name in [base, segment] {
        let own = fs::read(folder.path(name)).unwrap();
        fs::write(folder.path(name), &own[..own.len() / 2]).unwrap();
        let verified = folder.archive().plan_removals(FUTURE);
        // A late base may contain the last segment, which is not needed then.
        assert!(
            verified.is_err()
                || (name == segment
                    && history.bases.last().unwrap().0.index == history.end().index)
        );
        fs::write(folder.path(name), own).unwrap();
    }
}

#[tokio::test]
async fn an_emptied_cluster_does_not_replace_its_old_history() {
    let folder = Folder::new(false);
    let mut old = Member::new(1, RULES, 0);
    old.send_history(&folder, 5).await;
    Member::new(1, RULES, 0).send_history(&folder, 2).await;
    assert!(
        prune(&folder, FUTURE)
            .iter()
            .all(|removal| !removal.is_whole)
    );
    assert_eq!(
        export(&folder.archive(), &folder.newest(), Target::End).unwrap(),
        old.now()
    );
}

#[tokio::test]
async fn the_history_of_another_member_goes_only_after_its_removal() {
    let folder = Folder::new(false);
    Member::new(2, RULES, 0).send_history(&folder, 1).await;
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&folder, 3).await;
    prune(&folder, FUTURE);
    assert_eq!(histories(&folder), 2, "member 2 may still be sending");
    member.change(ConfChangeType::RemoveNode, 2);
    member.send_history(&folder, 0).await;
    prune(&folder, FUTURE);
    assert_eq!(histories(&folder), 1);
}

#[tokio::test]
async fn the_last_state_of_a_history_stays_until_the_next_base_is_old() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&folder, 1).await;
    NOW_MS.set(NOW_MS.get() + 60_000);
    let cutoff = NOW_MS.get() - 1000;
    member.put("the mistake");
    member.send_history(&folder, 1).await;
    assert!(
        prune(&folder, cutoff)
            .iter()
            .all(|removal| !removal.is_whole)
    );
}

#[tokio::test]
async fn a_good_base_stays_if_the_sender_was_damaged_before_the_next_one() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    let put = |value: &'static str| {
        let put = request::put("k", value);
        Request::Put(put).encode(&Default::default())
    };
    member.apply_as(EntryType::Normal, put("wrong"), put("right"));
    member.next_base(&folder).await;
    member.covered().await;
    member.stop().await;
    let refused = folder.archive().plan_removals(FUTURE);
    assert!(matches!(refused, Err(BackupError::Differs { .. })));
}
