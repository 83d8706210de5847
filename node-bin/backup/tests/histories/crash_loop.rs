//! A member that keeps restarting uploads deltas instead of full bases, and every state can still be exported.

use std::fs;

use kvstore::Request;
use node_backup::{BackupError, History, Name, Target};
use rand::{RngCore, SeedableRng, rngs::SmallRng};
use testkit::request;

use crate::{
    replay::step,
    rig::{Folder, Member, NOW_MS, RULES, export, until},
};

const FUTURE: u64 = u64::MAX;

/// A member with incompressible data that has started twice, so its next start uploads a delta.
async fn looping(folder: &Folder) -> Member {
    let (mut member, mut random) = (Member::new(1, RULES, 0), SmallRng::seed_from_u64(1));
    for at in 0..80 {
        let mut value = vec![0; 1500];
        random.fill_bytes(&mut value);
        member.request("", Request::Put(request::put(format!("data {at}"), value)));
    }
    // The test's clock advances by two seconds per start, and an hour shrinks to three minutes.
    (member.speed, member.keeps_records) = (20, true);
    for _ in 0..2 {
        assert!(!is_delta(&restart(&mut member, folder).await));
    }
    member
}

/// Runs the sender until its first base is stored, and returns its history.
async fn restart(member: &mut Member, folder: &Folder) -> History {
    member.put("lost in the crash");
    member.send_history(folder, 1).await;
    folder.newest()
}

fn is_delta(history: &History) -> bool {
    history.bases[0].0.parent.is_some()
}

fn assert_exports(folder: &Folder, member: &Member, history: &History) {
    for index in history.bases[0].0.index..=history.end().index {
        let exported = export(&folder.archive(), history, Target::Before(index + 1));
        assert!(exported.unwrap() == member.after(index));
    }
}

#[tokio::test]
async fn a_crash_loop_uploads_deltas_that_export_like_full_bases() {
    let (folder, mut random) = (Folder::new(true), SmallRng::seed_from_u64(2));
    let mut member = looping(&folder).await;
    let full_bytes = folder.newest().bases[0].1;
    for _ in 0..3 {
        (0..10).for_each(|_| step(&mut member, &mut random));
        let history = restart(&mut member, &folder).await;
        assert!(is_delta(&history) && history.bases[0].1 < full_bytes / 5);
        assert_exports(&folder, &member, &history);
        folder.archive().verify(&history).unwrap();
    }
    // The loop is over.
    NOW_MS.set(NOW_MS.get() + 180_000);
    assert!(!is_delta(&restart(&mut member, &folder).await));
}

#[tokio::test]
async fn a_parent_that_is_gone_is_not_used_and_fails_the_deltas_that_need_it() {
    let folder = Folder::new(false);
    let mut member = looping(&folder).await;
    let parent = folder.newest().id;
    let orphan = restart(&mut member, &folder).await;
    fs::remove_dir_all(folder.path(parent)).unwrap();
    let history = restart(&mut member, &folder).await;
    assert!(!is_delta(&history));
    assert_exports(&folder, &member, &history);
    let verified = folder.archive().verify(&orphan);
    assert!(
        matches!(verified, Err(BackupError::Damaged { reason, .. }) if reason.contains(&parent.to_string()))
    );
}

#[tokio::test]
async fn a_delta_carries_a_corruption_from_while_the_member_was_down() {
    let folder = Folder::new(false);
    let member = looping(&folder).await;
    let mut other = Member::new(1, RULES, 0);
    while other.now().0 < member.now().0 {
        other.put("other data");
    }
    (other.speed, other.keeps_records) = (member.speed, true);
    let history = restart(&mut other, &folder).await;
    assert!(is_delta(&history));
    assert_exports(&folder, &other, &history);
    let planned = folder.archive().plan_removals(FUTURE);
    assert!(matches!(planned, Err(BackupError::Mismatch { .. })));
}

#[tokio::test]
async fn prune_keeps_a_parent_until_the_member_has_stayed_up_for_a_full_base() {
    let folder = Folder::new(false);
    let mut member = looping(&folder).await;
    let (parent, archive) = (folder.newest(), folder.archive());
    let parent = folder.path(Name::Base(parent.id, parent.bases[0].0));
    let prune = || {
        for removal in archive.plan_removals(FUTURE).unwrap() {
            archive.remove(&removal).unwrap();
        }
        archive.histories().unwrap().len()
    };
    for _ in 0..2 {
        let history = restart(&mut member, &folder).await;
        assert!(is_delta(&history));
        assert_eq!((prune(), parent.exists()), (2, true));
        assert_exports(&folder, &member, &history);
    }
    member.put("key");
    member.speed = 500;
    member.start(&folder);
    // The test's clock stands still, so only the index can order the full base after the delta.
    member.put("later");
    until("a full base", || folder.newest().bases.len() == 2).await;
    member.stop().await;
    assert_eq!((prune(), parent.exists()), (1, false));
    assert!(!is_delta(&folder.newest()));
}
