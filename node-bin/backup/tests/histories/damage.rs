//! Exports from a bucket with deleted, truncated, swapped or corrupt objects. Each must fail or return the right data.

use std::{fs, io::Write, ops::ControlFlow};

use flate2::{Compression, GzBuilder};
use node_backup::{BackupError, History, Identities, Name, Target};

use crate::rig::{Folder, Member, RULES, export};

fn names(history: &History) -> Vec<Name> {
    let bases = history
        .bases
        .iter()
        .map(|(base, _)| Name::Base(history.id, *base));
    let segments = history
        .segments
        .iter()
        .map(|(own, _)| Name::Segment(history.id, *own));
    bases
        .chain(segments)
        .chain([Name::Info(history.id)])
        .collect()
}

/// Two bases, each with segments after it.
async fn sent(folder: &Folder) -> Member {
    let mut member = Member::new(1, RULES, 0);
    member.start(folder);
    for at in 0..4 {
        member.covered().await;
        if at == 2 {
            member.next_base(folder).await;
        }
        member.put(&format!("k{at}"));
    }
    member.stop().await;
    member
}

#[tokio::test]
async fn a_deleted_cut_swapped_or_changed_object_gives_no_wrong_data() {
    for is_encrypted in [true, false] {
        let folder = Folder::new(is_encrypted);
        let member = sent(&folder).await;
        let archive = folder.archive();
        let whole = folder.newest();
        let names = names(&whole);
        let last = member.now().0;
        for (at, name) in names.iter().enumerate() {
            let path = folder.path(name);
            let own = fs::read(&path).unwrap();
            let flipped = |at: usize| {
                let mut bytes = own.clone();
                bytes[at] ^= 0x10;
                bytes
            };
            let damages = [
                None,
                Some(Vec::new()),
                Some(own[..own.len() - 1].to_vec()),
                Some([&own[..], b"x"].concat()),
                Some(flipped(20)),
                Some(flipped(own.len() * 3 / 4)),
                Some(flipped(own.len() - 6)),
                Some(fs::read(folder.path(names[(at + 1) % names.len()])).unwrap()),
            ];
            for (kind, damage) in damages.iter().enumerate() {
                match damage {
                    Some(bytes) => fs::write(&path, bytes).unwrap(),
                    None => fs::remove_file(&path).unwrap(),
                }
                let history = folder.newest();
                let case = format!("{name}, damage {kind}");
                for index in [4, last] {
                    if let Ok(exported) = export(&archive, &history, Target::Before(index + 1)) {
                        assert_eq!(exported, member.after(index), "{case}");
                    }
                }
                // A missing base or last segment leaves a valid history.
                let is_valid =
                    damage.is_none() && (matches!(name, Name::Base(..)) || at + 2 == names.len());
                let is_needed =
                    !matches!(name, Name::Segment(_, own) if own.last <= history.bases[0].0.index);
                assert_eq!(
                    archive.verify(&history).is_ok(),
                    is_valid && is_needed,
                    "{case}"
                );
            }
            fs::write(&path, own).unwrap();
        }
    }
}

#[tokio::test]
async fn an_older_base_replaces_a_damaged_one_but_nothing_replaces_a_segment() {
    let folder = Folder::new(true);
    let member = sent(&folder).await;
    let archive = folder.archive();
    let whole = folder.newest();
    for (base, _) in &whole.bases[1..] {
        fs::write(folder.path(Name::Base(whole.id, *base)), "damaged").unwrap();
    }
    assert_eq!(
        export(&archive, &folder.newest(), Target::End).unwrap(),
        member.now()
    );
    fs::remove_file(folder.path(Name::Segment(whole.id, whole.segments[1].0))).unwrap();
    // The missing entry might have had the same revision.
    for target in [Target::End, Target::Revision(2)] {
        assert_eq!(
            export(&archive, &folder.newest(), target)
                .unwrap_err()
                .to_string(),
            format!(
                "the backup object that contains Raft entry 4 is missing; history {} is usable up to entry 3, which \
                 you can export with --before 4",
                whole.id
            )
        );
    }
    let log = archive.log(&folder.newest(), 0, &mut |_| ControlFlow::Continue(()));
    assert!(matches!(log, Err(BackupError::Gap(4))));
}

#[tokio::test]
async fn only_the_right_key_and_version_open_a_history() {
    let folder = Folder::new(true);
    Member::new(1, RULES, 0).send_history(&folder, 1).await;
    let mut archive = folder.archive();
    let history = folder.newest();
    archive.identities = Identities::default();
    assert_eq!(archive.info(&history).unwrap().cluster_id, 7);
    assert!(matches!(
        archive.verify(&history),
        Err(BackupError::NoIdentity(_))
    ));
    archive.identities = Identities::read(&Folder::new(true).key()).unwrap();
    assert!(matches!(
        archive.verify(&history),
        Err(BackupError::WrongIdentity(_))
    ));

    let name = Name::Info(history.id);
    for info in [
        r#"{"format":2,"program":"0.1.0"}"#,
        r#"{"format":1,"program":"999.0.0"}"#,
    ] {
        let file = fs::File::create(folder.path(name)).unwrap();
        let mut gzip = GzBuilder::new()
            .filename(name.to_string())
            .write(file, Compression::fast());
        gzip.write_all(info.as_bytes()).unwrap();
        gzip.finish().unwrap();
        assert!(matches!(
            folder.archive().verify(&folder.newest()),
            Err(BackupError::Newer(_))
        ));
    }
}

#[test]
fn an_object_has_one_name() {
    let segment =
        "00000000000000ab/log/00000000000000000002-00000000000000000003-00000000000000000001-5";
    assert_eq!(Name::parse(segment).unwrap().to_string(), segment);
    let base = "00000000000000ab/base/00000000000000000002-00000000000000000001-5";
    let delta = format!("{base}.00000000000000cd-00000000000000000001-4.delta");
    assert_eq!(Name::parse(&delta).unwrap().to_string(), delta);
    for wrong in [
        format!("{base}."),
        format!("{base}.delta"),
        format!("{delta}.part"),
    ] {
        assert_eq!(Name::parse(&wrong), None, "{wrong}");
    }
    let changes = [
        ("ab/", "AB/"),
        ("-5", "-05"),
        ("-5", "-5.part"),
        ("02-", "04-"),
        ("02-", "00-"),
        ("log", "base"),
    ];
    for (right, wrong) in changes {
        assert_eq!(Name::parse(&segment.replace(right, wrong)), None, "{wrong}");
    }
}

/// What is in a directory during a command is what `kill -9` would leave there.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn decrypted_data_has_no_file_name_until_an_export_is_complete() {
    use std::{cell::Cell, os::unix::fs::MetadataExt, rc::Rc};

    use node_backup::Progress;

    let folder = Folder::new(true);
    let dir = tempfile::tempdir().unwrap();
    sent(&folder).await.send_history(&folder, 1).await;
    let mut archive = folder.archive();
    let history = folder.newest();
    let watched = dir.path().to_owned();
    let is_writing = Cell::new(false);
    let writes = Rc::new(Cell::new(0));
    let counted = writes.clone();
    archive.scratch = dir.path().into();
    archive.progress = Box::new(move |progress| {
        assert_eq!(fs::read_dir(&watched).unwrap().count(), 0);
        match progress {
            Progress::Step(name, _) => is_writing.set(name.starts_with("writing")),
            _ => counted.set(counted.get() + usize::from(is_writing.get())),
        }
    });
    archive.verify(&history).unwrap();
    archive.plan_removals(u64::MAX).unwrap();
    (archive.log(&history, 0, &mut |_| ControlFlow::Continue(()))).unwrap();
    let path = dir.path().join("out.db");
    let exported = archive.export(&history, Target::End, &path).unwrap();
    assert!(writes.get() > 0);
    let file = fs::metadata(&path).unwrap();
    assert_eq!((file.len(), file.mode() & 0o777), (exported.bytes, 0o600));
}
