//! Histories of one cluster are compared with each other, and a mismatch stops `prune`.

use std::fs;

use kvstore::{Request, pb::etcdserverpb::AuthUserAddRequest};
use node_backup::{Agreement, BackupError, Name, Target};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use testkit::request;
use transport_core::raftpb::EntryType;

use crate::{
    replay::step,
    rig::{Folder, Member, RULES, collect_warnings, export},
};

/// A cutoff that is after every history.
const FUTURE: u64 = u64::MAX;

fn set(member: &mut Member, value: &'static str) {
    member.request("", Request::Put(request::put("balance", value)));
}

/// A member whose entry 3 has set this value.
fn member_with(id: u64, value: &'static str) -> Member {
    let mut member = Member::new(id, RULES, 0);
    set(&mut member, value);
    member
}

fn compact(member: &mut Member) {
    let revision = member.store.reader().revision();
    member.request("", Request::Compaction(request::compaction(revision)));
}

fn agreements(folder: &Folder) -> Vec<Agreement> {
    let comparisons = folder.archive().compare_histories(None).unwrap();
    comparisons.into_iter().map(|own| own.agreement).collect()
}

/// Asserts that the only comparison finds a mismatch at this entry, whichever history is asked for.
fn assert_mismatch(folder: &Folder, entry: u64) {
    let archive = folder.archive();
    let with_base = archive
        .histories()
        .unwrap()
        .into_iter()
        .filter(|own| !own.bases.is_empty());
    for only in with_base.map(|own| Some(own.id)).chain([None]) {
        let found = archive.compare_histories(only).unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            matches!(found[0].agreement, Agreement::Mismatch(BackupError::Mismatch { index, .. }) if index == entry),
            "{found:?}"
        );
    }
}

fn assert_prune_stops(folder: &Folder) {
    let planned = folder.archive().plan_removals(FUTURE);
    assert!(matches!(planned, Err(BackupError::Mismatch { .. })));
}

/// Asserts that `prune` would delete a whole history, and returns its warnings.
fn warnings_of_prune(folder: &Folder) -> String {
    let mut archive = folder.archive();
    let warnings = collect_warnings(&mut archive);
    let removals = archive.plan_removals(FUTURE).unwrap();
    assert!(removals.iter().any(|removal| removal.is_whole));
    warnings.take()
}

/// A history that ends with entry 4, and the same member after a restart, with `value` on its disk.
async fn restarted_with(folder: &Folder, value: &'static str) -> Member {
    member_with(1, "1000").send_history(folder, 1).await;
    let mut member = member_with(1, value);
    member.put("k0");
    member
}

#[tokio::test]
async fn a_history_is_compared_with_the_one_that_ends_at_its_first_base() {
    let folder = Folder::new(true);
    restarted_with(&folder, "1000")
        .await
        .send_history(&folder, 1)
        .await;
    assert!(matches!(&agreements(&folder)[..], [Agreement::SameState(at)] if *at == [4]));
    assert_eq!(warnings_of_prune(&folder), "");

    let folder = Folder::new(true);
    restarted_with(&folder, "9000")
        .await
        .send_history(&folder, 1)
        .await;
    assert_mismatch(&folder, 4);
    assert_prune_stops(&folder);
}

#[tokio::test]
async fn segments_without_a_base_connect_two_histories() {
    for value in ["1000", "9000"] {
        let folder = Folder::new(false);
        let mut member = restarted_with(&folder, value).await;
        member.start(&folder);
        // The compaction rules out a comparison without these entries.
        compact(&mut member);
        member.covered().await;
        member.stop().await;
        let bridge = folder.newest();
        for (base, _) in &bridge.bases {
            fs::remove_file(folder.path(Name::Base(bridge.id, *base))).unwrap();
        }
        member.send_history(&folder, 1).await;
        if value == "1000" {
            assert!(matches!(&agreements(&folder)[..], [Agreement::SameState(at)] if *at == [5]));
        } else {
            assert_mismatch(&folder, 5);
            assert_prune_stops(&folder);
        }
    }
}

#[tokio::test]
async fn keys_are_compared_across_missing_entries_and_a_compaction() {
    for (value, is_compacted) in [
        ("1000", false),
        ("9000", false),
        ("1000", true),
        ("9000", true),
    ] {
        let folder = Folder::new(false);
        let mut member = restarted_with(&folder, value).await;
        member.put("never sent");
        if is_compacted {
            compact(&mut member);
        }
        member.send_history(&folder, 1).await;
        if value == "1000" && is_compacted {
            assert!(matches!(
                agreements(&folder)[..],
                [Agreement::SameUnchangedKeys(2)]
            ));
            assert!(warnings_of_prune(&folder).contains("only 2 unchanged keys"));
        } else if value == "1000" {
            assert!(matches!(agreements(&folder)[..], [Agreement::SameKeys(3)]));
            assert!(warnings_of_prune(&folder).contains("only the keys"));
        } else {
            assert_mismatch(&folder, 4);
            assert_prune_stops(&folder);
        }
    }
}

#[tokio::test]
async fn the_final_state_of_an_uncompared_history_stays_and_the_rest_is_pruned() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&folder, 1).await;
    member.start(&folder);
    member.covered().await;
    member.next_base(&folder).await;
    member.put("k0");
    member.stop().await;
    let uncompared = folder.newest().id;
    let state = member.now();
    // No key survives the gap unchanged.
    member.put("k0");
    compact(&mut member);
    for _ in 0..2 {
        member.send_history(&folder, 1).await;
    }
    let warnings = warnings_of_prune(&folder);
    assert!(
        warnings.contains(&format!("keeping the final state of history {uncompared}")),
        "{warnings}"
    );
    assert!(
        warnings.ends_with(&format!("/{uncompared}/ manually")),
        "{warnings}"
    );
    let archive = folder.archive();
    for _ in 0..2 {
        for removal in archive.plan_removals(FUTURE).unwrap() {
            archive.remove(&removal).unwrap();
        }
        assert_eq!(archive.histories().unwrap().len(), 2);
        let kept = archive.history(uncompared).unwrap();
        assert_eq!(kept.bases.len(), 1);
        assert_eq!(export(&archive, &kept, Target::End).unwrap(), state);
    }
}

#[tokio::test]
async fn overlapping_histories_of_two_members_are_compared_at_both_ends() {
    for (first, last, differs_at) in [("a", "b", None), ("x", "b", Some(3)), ("a", "x", Some(5))] {
        let folder = Folder::new(false);
        for (id, first, last) in [(1, "a", "b"), (2, first, last)] {
            let mut member = member_with(id, first);
            member.start(&folder);
            set(&mut member, last);
            // This erases the first value.
            compact(&mut member);
            member.covered().await;
            member.stop().await;
        }
        match differs_at {
            Some(entry) => assert_mismatch(&folder, entry),
            None => assert!(
                matches!(&agreements(&folder)[..], [Agreement::SameState(at)] if *at == [3, 5])
            ),
        }
    }
}

#[tokio::test]
async fn only_different_members_may_have_different_password_hashes() {
    for second_id in [1, 2] {
        let folder = Folder::new(false);
        for (id, hash) in [(1, "c2FsdCAx"), (second_id, "c2FsdCAy")] {
            let mut member = Member::new(id, RULES, 0);
            let user = AuthUserAddRequest {
                name: "ann".to_owned().into(),
                hashed_password: hash.to_owned().into(),
                ..Default::default()
            };
            member.request("", Request::AuthUserAdd(user));
            member.send_history(&folder, 0).await;
        }
        if second_id == 1 {
            assert_mismatch(&folder, 3);
        } else {
            assert!(matches!(agreements(&folder)[..], [Agreement::SameState(_)]));
        }
    }
}

#[tokio::test]
async fn a_damaged_history_does_not_hide_a_mismatch_between_two_others() {
    let folder = Folder::new(false);
    Member::new(2, RULES, 0).send_history(&folder, 5).await;
    let damaged = folder.newest();
    for (base, _) in &damaged.bases {
        fs::write(folder.path(Name::Base(damaged.id, *base)), "damaged").unwrap();
    }
    restarted_with(&folder, "9000")
        .await
        .send_history(&folder, 1)
        .await;
    let found = agreements(&folder);
    assert!(
        matches!(
            found[..],
            [
                Agreement::Unknown(_),
                Agreement::Unknown(_),
                Agreement::Mismatch(_)
            ]
        ),
        "{found:?}"
    );
}

#[tokio::test]
async fn a_good_base_stays_if_the_next_history_inherits_a_corruption() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    let put =
        |value: &'static str| Request::Put(request::put("k", value)).encode(&Default::default());
    member.apply_as(EntryType::Normal, put("wrong"), put("right"));
    member.next_base(&folder).await;
    member.stop().await;
    member.send_history(&folder, 1).await;
    let planned = folder.archive().plan_removals(FUTURE);
    assert!(matches!(planned, Err(BackupError::Differs { .. })));
}

#[tokio::test]
async fn a_healthy_member_never_contradicts_itself() {
    let mut states = 0;
    let mut keys = 0;
    for seed in 0..4 {
        let folder = Folder::new(false);
        let mut random = SmallRng::seed_from_u64(seed);
        let mut member = Member::new(1, RULES, 0);
        for _ in 0..6 {
            member.start(&folder);
            (0..40).for_each(|_| step(&mut member, &mut random));
            member.covered().await;
            member.stop().await;
            // A kill loses the last entries.
            let lost = random.random_range(0..3) * 4;
            (0..lost).for_each(|_| step(&mut member, &mut random));
        }
        for agreement in agreements(&folder) {
            match agreement {
                Agreement::SameState(_) => states += 1,
                Agreement::SameKeys(_) | Agreement::SameUnchangedKeys(_) => keys += 1,
                Agreement::Unknown(reason) => assert!(reason.contains("compacted"), "{reason}"),
                Agreement::Mismatch(error) => panic!("seed {seed}: {error}"),
            }
        }
    }
    assert!(states > 0 && keys > 0, "{states}, {keys}");
}
