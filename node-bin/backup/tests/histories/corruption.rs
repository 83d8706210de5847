//! Exports from a bucket with deleted, truncated, swapped or corrupt objects. Each must fail or return the right data.

use std::{assert_matches, fs, io::Write, ops::ControlFlow};

use flate2::{Compression, GzBuilder};
use node_backup::{BackupError, History, Identities, Name, Target};

use crate::harness::{Member, RULES, TestBucket, export};

fn object_names(history: &History) -> Vec<Name> {
    let bases = history
        .bases
        .iter()
        .map(|(base, _)| Name::Base(history.id, *base));
    let segments = history
        .segments
        .iter()
        .map(|(segment, _)| Name::Segment(history.id, *segment));
    bases
        .chain(segments)
        .chain([Name::Info(history.id)])
        .collect()
}

/// Uploads a history with two bases, each followed by segments.
async fn upload_history(bucket: &TestBucket) -> Member {
    let mut member = Member::new(1, RULES, 0);
    member.start(bucket);
    for round in 0..4 {
        member.wait_until_covered().await;
        if round == 2 {
            member.force_next_base(bucket).await;
        }
        member.put(&format!("k{round}"));
    }
    member.stop().await;
    member
}

#[tokio::test]
async fn a_deleted_truncated_swapped_or_modified_object_never_yields_wrong_data() {
    for is_encrypted in [true, false] {
        let bucket = TestBucket::new(is_encrypted);
        let member = upload_history(&bucket).await;
        let archive = bucket.archive();
        let intact = bucket.newest_history();
        let names = object_names(&intact);
        let last = member.current_state().0;
        for (position, name) in names.iter().enumerate() {
            let path = bucket.path(name);
            let original = fs::read(&path).unwrap();
            let flipped = |offset: usize| {
                let mut bytes = original.clone();
                bytes[offset] ^= 0x10;
                bytes
            };
            let corruptions = [
                None,
                Some(Vec::new()),
                Some(original[..original.len() - 1].to_vec()),
                Some([&original[..], b"x"].concat()),
                Some(flipped(20)),
                Some(flipped(original.len() * 3 / 4)),
                Some(flipped(original.len() - 6)),
                Some(fs::read(bucket.path(names[(position + 1) % names.len()])).unwrap()),
            ];
            for (kind, corruption) in corruptions.iter().enumerate() {
                match corruption {
                    Some(bytes) => fs::write(&path, bytes).unwrap(),
                    None => fs::remove_file(&path).unwrap(),
                }
                let history = bucket.newest_history();
                let case = format!("{name}, damage {kind}");
                for index in [4, last] {
                    if let Ok(exported) = export(&archive, &history, Target::Before(index + 1)) {
                        assert_eq!(exported, member.state_after(index), "{case}");
                    }
                }
                // A missing base or last segment leaves a valid history.
                let is_valid = corruption.is_none()
                    && (matches!(name, Name::Base(..)) || position + 2 == names.len());
                let is_needed = !matches!(name, Name::Segment(_, segment) if segment.last <= history.bases[0].0.index);
                assert_eq!(
                    archive.verify(&history).is_ok(),
                    is_valid && is_needed,
                    "{case}"
                );
            }
            fs::write(&path, original).unwrap();
        }
    }
}

#[tokio::test]
async fn an_older_base_replaces_a_corrupt_one_but_a_missing_segment_is_fatal() {
    let bucket = TestBucket::new(true);
    let member = upload_history(&bucket).await;
    let archive = bucket.archive();
    let intact = bucket.newest_history();
    for (base, _) in &intact.bases[1..] {
        fs::write(bucket.path(Name::Base(intact.id, *base)), "damaged").unwrap();
    }
    assert_eq!(
        export(&archive, &bucket.newest_history(), Target::End).unwrap(),
        member.current_state()
    );
    fs::remove_file(bucket.path(Name::Segment(intact.id, intact.segments[1].0))).unwrap();
    // The missing entry might have had the same revision.
    for target in [Target::End, Target::Revision(2)] {
        assert_eq!(
            export(&archive, &bucket.newest_history(), target)
                .unwrap_err()
                .to_string(),
            format!(
                "the backup object that contains Raft entry 4 is missing; history {} is usable up to entry 3, which \
                 you can export with --before 4",
                intact.id
            )
        );
    }
    let log = archive.log(&bucket.newest_history(), 0, &mut |_| {
        ControlFlow::Continue(())
    });
    assert_matches!(log, Err(BackupError::Gap(4)));
}

#[tokio::test]
async fn only_the_right_key_and_version_open_a_history() {
    let bucket = TestBucket::new(true);
    Member::new(1, RULES, 0).send_history(&bucket, 1).await;
    let mut archive = bucket.archive();
    let history = bucket.newest_history();
    archive.identities = Identities::default();
    assert_eq!(archive.info(&history).unwrap().cluster_id, 7);
    assert!(matches!(
        archive.verify(&history),
        Err(BackupError::NoIdentity(_))
    ));
    archive.identities = Identities::read(&TestBucket::new(true).key_path()).unwrap();
    assert!(matches!(
        archive.verify(&history),
        Err(BackupError::WrongIdentity(_))
    ));

    let name = Name::Info(history.id);
    for info in [
        r#"{"format":2,"program":"0.1.0"}"#,
        r#"{"format":1,"program":"999.0.0"}"#,
    ] {
        let file = fs::File::create(bucket.path(name)).unwrap();
        let mut gzip = GzBuilder::new()
            .filename(name.to_string())
            .write(file, Compression::fast());
        gzip.write_all(info.as_bytes()).unwrap();
        gzip.finish().unwrap();
        assert!(matches!(
            bucket.archive().verify(&bucket.newest_history()),
            Err(BackupError::NewerVersion(_))
        ));
    }
}

#[test]
fn only_the_canonical_object_name_parses() {
    let segment =
        "00000000000000ab/log/00000000000000000002-00000000000000000003-00000000000000000001-5";
    assert_eq!(Name::parse(segment).unwrap().to_string(), segment);
    let base = "00000000000000ab/base/00000000000000000002-00000000000000000001-5";
    let delta = format!("{base}.00000000000000cd-00000000000000000001-4.delta");
    assert_eq!(Name::parse(&delta).unwrap().to_string(), delta);
    for invalid_name in [
        format!("{base}."),
        format!("{base}.delta"),
        format!("{delta}.part"),
    ] {
        assert_eq!(Name::parse(&invalid_name), None, "{invalid_name}");
    }
    let changes = [
        ("ab/", "AB/"),
        ("-5", "-05"),
        ("-5", "-5.part"),
        ("02-", "04-"),
        ("02-", "00-"),
        ("log", "base"),
    ];
    for (original, replacement) in changes {
        assert_eq!(
            Name::parse(&segment.replace(original, replacement)),
            None,
            "{replacement}"
        );
    }
}

/// The contents of a directory during a command are what `kill -9` would leave behind.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn decrypted_data_has_no_file_name_until_an_export_is_complete() {
    use std::{cell::Cell, os::unix::fs::MetadataExt, rc::Rc};

    use node_backup::Progress;

    let bucket = TestBucket::new(true);
    let dir = tempfile::tempdir().unwrap();
    upload_history(&bucket).await.send_history(&bucket, 1).await;
    let mut archive = bucket.archive();
    let history = bucket.newest_history();
    let watched_dir = dir.path().to_owned();
    let is_writing = Cell::new(false);
    let writes = Rc::new(Cell::new(0));
    let write_counter = writes.clone();
    archive.scratch_dir = dir.path().into();
    archive.progress = Box::new(move |progress| {
        assert_eq!(fs::read_dir(&watched_dir).unwrap().count(), 0);
        match progress {
            Progress::Step(name, _) => is_writing.set(name.starts_with("writing")),
            _ => write_counter.set(write_counter.get() + usize::from(is_writing.get())),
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
