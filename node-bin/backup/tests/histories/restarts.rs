//! Several histories of one member: what a restart leaves to export, by index and by time.

use std::{cell::Cell, fs, rc::Rc};

use kvstore::{Request, pb::etcdserverpb::LeaseGrantRequest, salvage::ApplyRules};
use node_backup::{BackupError, History, Name, Progress, Target, Verdict};
use testkit::request;
use transport_core::raftpb::{ConfChangeType, EntryType};

use crate::rig::{Folder, Member, NOW_MS, RULES, export, until};

/// All histories, the oldest first.
fn histories<const N: usize>(folder: &Folder) -> [History; N] {
    let all = folder.archive().histories().unwrap();
    all.try_into().ok().expect("one history for each start")
}

/// Leaves a history as a stop before the upload does, or with only a later base, as the first release did.
fn remove_bases(folder: &Folder, history: &History, count: usize) {
    for (base, _) in history.bases.iter().take(count) {
        fs::remove_file(folder.path(Name::Base(history.id, *base))).unwrap();
    }
}

fn assert_each_logged_state_exports(folder: &Folder, member: &Member) {
    let archive = folder.archive();
    for history in archive.histories().unwrap() {
        for index in (history.segments.iter()).flat_map(|(name, _)| name.first..=name.last) {
            let exported = export(&archive, &history, Target::Before(index));
            assert_eq!(exported.unwrap(), member.after(index - 1));
        }
    }
}

#[tokio::test]
async fn the_first_base_has_the_state_of_the_start_although_the_bucket_is_down() {
    let folder = Folder::new(true);
    let mut member = Member::new(1, RULES, 0);
    let aside = folder.key().with_file_name("aside");
    fs::rename(folder.path(""), &aside).unwrap();
    member.start(&folder);
    member.put("missed while it was down");
    member.request("", Request::DeleteRange(request::delete("a", "z")));
    until("failing", || member.failures("bucket") > 2.0).await;
    fs::rename(&aside, folder.path("")).unwrap();
    member.covered().await;
    member.stop().await;
    assert_eq!(folder.newest().bases[0].0.index, 2);
    assert_each_logged_state_exports(&folder, &member);
}

#[tokio::test]
async fn a_history_that_starts_while_the_bucket_is_down_can_be_exported_for_that_time() {
    for (has_data, gets_snapshot) in [(false, false), (false, true), (true, true)] {
        let folder = Folder::new(false);
        let mut member = Member::blank(1, RULES, 0);
        let aside = folder.key().with_file_name("aside");
        fs::rename(folder.path(""), &aside).unwrap();
        if has_data {
            member.change(ConfChangeType::AddNode, 2);
        }
        member.start(&folder);
        until("failing", || member.failures("bucket") > 0.0).await;
        if gets_snapshot {
            member.install(|member| member.change(ConfChangeType::AddNode, 1));
        } else {
            member.change(ConfChangeType::AddNode, 1);
        }
        let start = member.now().0;
        let copies = 1.0 + f64::from(u8::from(has_data));
        until("copied", || member.copies() >= copies).await;
        member.put("key");
        member.request("", Request::DeleteRange(request::delete("a", "z")));
        fs::rename(&aside, folder.path("")).unwrap();
        member.covered().await;
        assert_eq!(member.failures("database"), 0.0);
        member.stop().await;
        for index in start..=member.now().0 {
            let exported = export(
                &folder.archive(),
                &folder.newest(),
                Target::Before(index + 1),
            );
            assert_eq!(exported.unwrap(), member.after(index));
        }
    }
}

#[tokio::test]
async fn histories_without_an_early_base_join_those_around_them() {
    let folder = Folder::new(true);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&folder, 2).await;
    // The state shows with which settings each lease was granted.
    for (id, min_lease_ttl_s) in [(1, 7), (2, 5)] {
        member.reconfigure(ApplyRules {
            min_lease_ttl_s,
            ..RULES
        });
        member.start(&folder);
        member.request("", Request::LeaseGrant(LeaseGrantRequest { id, ttl: 1 }));
        member.put("key");
        member.covered().await;
        member.stop().await;
    }
    member.start(&folder);
    member.put("before the late base");
    member.next_base(&folder).await;
    member.stop().await;
    let [_, second, third, last] = histories(&folder);
    remove_bases(&folder, &second, usize::MAX);
    remove_bases(&folder, &third, usize::MAX);
    remove_bases(&folder, &last, 1);
    assert_each_logged_state_exports(&folder, &member);

    let [_, second, _, last] = histories(&folder);
    let archive = folder.archive();
    let end = member.after(second.end().index);
    assert_eq!(export(&archive, &second, Target::End).unwrap(), end);
    let by_revision = export(&archive, &second, Target::Revision(3));
    assert_eq!(by_revision.unwrap(), member.after(end.0 - 1));
    // Without a later base, nothing proves the join.
    remove_bases(&folder, &last, usize::MAX);
    let refused = export(&archive, &second, Target::End);
    assert!(matches!(refused, Err(BackupError::NoBase(_))));
}

#[tokio::test]
async fn histories_do_not_join_over_a_gap_another_member_or_other_data() {
    for (id, value, missed) in [(1, "same", 1), (2, "same", 0), (1, "other", 0)] {
        let folder = Folder::new(false);
        let mut members = [(1, "same"), (id, value)].map(|(id, value)| {
            let mut member = Member::new(id, RULES, 0);
            let put = Request::Put(request::put("k", value)).encode(&Default::default());
            member.apply(EntryType::Normal, put);
            member
        });
        members[0].send_history(&folder, 0).await;
        let member = &mut members[1];
        (0..missed).for_each(|_| member.apply(EntryType::Normal, Default::default()));
        member.start(&folder);
        member.put("logged");
        let logged = member.now().0;
        member.next_base(&folder).await;
        member.stop().await;
        remove_bases(&folder, &folder.newest(), 1);
        let mut archive = folder.archive();
        let gaps = Rc::new(Cell::new(0));
        let all = archive.histories().unwrap();
        let counted = gaps.clone();
        archive.progress = Box::new(move |news| {
            let is_gap =
                matches!(news, Progress::Warning(text) if text.starts_with("entries 4 to 4 "));
            counted.set(counted.get() + usize::from(is_gap));
        });
        archive.warn_of_gaps(&all, 0).unwrap();
        assert_eq!(gaps.get(), missed);
        let refused = export(&archive, &folder.newest(), Target::Before(logged));
        match refused.unwrap_err() {
            BackupError::Unproven { .. } => assert_eq!(value, "other"),
            BackupError::OutOfRange { .. } => assert_eq!(value, "same"),
            error => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn the_state_at_a_time_has_only_entries_from_before_it() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    // The time and the index of each entry. Two share a segment.
    let mut entries = Vec::new();
    for _ in 0..2 {
        member.start(&folder);
        member.covered().await;
        for _ in 0..2 {
            for _ in 0..2 {
                NOW_MS.set(NOW_MS.get() + 10);
                member.put("key");
                entries.push((NOW_MS.get(), member.now().0));
            }
            member.covered().await;
        }
        member.stop().await;
    }
    let both = histories::<2>(&folder);
    let archive = folder.archive();
    let at = |history, time_ms| export(&archive, history, Target::At(time_ms));
    for (history, entries) in both.iter().zip(entries.chunks(4)) {
        for &(time_ms, index) in entries {
            assert_eq!(at(history, time_ms).unwrap(), member.after(index - 1));
            assert_eq!(at(history, time_ms + 1).unwrap(), member.after(index));
        }
    }
    let early = at(&both[1], entries[3].0);
    assert!(matches!(early, Err(BackupError::TooEarly(_))));
    let late = at(&both[0], entries[5].0).unwrap_err().to_string();
    assert!(
        late.ends_with(&format!("use history {}", both[1].id)),
        "{late}"
    );
    // The entries of a missing segment may be from before the time.
    let first = Name::Segment(both[0].id, both[0].segments[0].0);
    fs::remove_file(folder.path(first)).unwrap();
    let [history, _] = histories(&folder);
    assert!(matches!(
        at(&history, entries[1].0),
        Err(BackupError::Gap(3))
    ));
}

#[tokio::test]
async fn a_time_before_a_base_without_its_segments_has_no_state() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    member.put("key");
    let time_ms = NOW_MS.get() + 1;
    member.covered().await;
    member.next_base(&folder).await;
    member.stop().await;
    let history = folder.newest();
    for (name, _) in &history.segments {
        fs::remove_file(folder.path(Name::Segment(history.id, *name))).unwrap();
    }
    let exported = export(&folder.archive(), &folder.newest(), Target::At(time_ms));
    assert!(matches!(exported, Err(BackupError::Gap(3))));
}

#[tokio::test]
async fn a_history_may_lack_a_base_while_it_is_young_or_once_another_has_a_later_one() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    let is_excused = || {
        let archive = folder.archive();
        let all = folder.archive().histories().unwrap();
        match archive.verify_among(&all[0], &all) {
            Ok(Verdict::WithoutBase) => true,
            Err(BackupError::NoBase(_)) => false,
            _ => panic!("it has no base"),
        }
    };
    // No further base comes by age.
    member.speed = 100;
    member.start(&folder);
    for (pause_ms, is_young) in [(0, true), (3_600_001, false)] {
        NOW_MS.set(NOW_MS.get() + pause_ms);
        member.put("key");
        member.covered().await;
        if !is_young {
            member.stop().await;
        }
        remove_bases(&folder, &folder.newest(), usize::MAX);
        assert_eq!(is_excused(), is_young);
    }
    member.send_history(&folder, 1).await;
    assert!(is_excused());
}
