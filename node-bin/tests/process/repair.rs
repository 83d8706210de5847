//! `etcdutl repair` on corrupt data directories.

mod directory;
mod lost_writes;
mod silent_corruption;

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use kvstore::{Store, StoreConfig, backend::bolt::BoltBackend, bolt::disk::MemoryDisk};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::request;

use self::directory::{Keys, Model, StateSummary};
use crate::{
    member::{MemberProcess, Ports, command, node_bin_command},
    tool::{tool_error, tool_output},
};

const PAGE: usize = 4096;
const DB: &str = "member/snap/db";

/// The content of each file, by its path below the data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn read_files(dir: &Path) -> Files {
    let dirs = ["member/snap", "member/wal"].map(|subdir| fs::read_dir(dir.join(subdir)));
    let paths = dirs
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.unwrap().path());
    let read_file = |path: PathBuf| {
        (
            path.strip_prefix(dir).unwrap().into(),
            fs::read(&path).unwrap(),
        )
    };
    paths.map(read_file).collect()
}

fn generate_files(seed: u64) -> (Files, Model) {
    let dir = tempfile::tempdir().unwrap();
    let model = directory::write(dir.path(), seed);
    let mut files = read_files(dir.path());
    files.retain(|path, _| path.extension().is_none_or(|extension| extension != "tmp"));
    (files, model)
}

fn seeds() -> std::ops::Range<u64> {
    0..env::var("REPAIR_SEEDS").map_or(8, |seeds| seeds.parse().unwrap())
}

/// The report of a repair, and the content of its output.
fn repair(source: &Files, flags: &[&str]) -> (String, Option<(StateSummary, Keys)>) {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let output = dir.path().join("saved.db");
    fs::create_dir(&data_dir).unwrap();
    for (path, bytes) in source {
        fs::create_dir_all(data_dir.join(path).parent().unwrap()).unwrap();
        fs::write(data_dir.join(path), bytes).unwrap();
    }
    let mut command = node_bin_command("etcdutl repair --data-dir");
    command.arg(&data_dir).arg("--output").arg(&output);
    let result = command.args(flags).output().unwrap();
    let report = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
    assert!(
        read_files(&data_dir) == *source,
        "the source has changed: {report}"
    );
    let entry_count = fs::read_dir(dir.path()).unwrap().count();
    if !result.status.success() {
        assert_eq!(
            (result.status.code(), entry_count),
            (Some(1), 1),
            "{report}"
        );
        return (report, None);
    }
    assert_eq!(entry_count, 2, "{report}");
    let backend = BoltBackend::with_disk(MemoryDisk::new(fs::read(output).unwrap()), 0).unwrap();
    let reader = Store::open_on(StoreConfig::new("memory"), Arc::new(backend))
        .unwrap()
        .reader();
    let kvs = reader.range(&request::all_keys()).unwrap().kvs.into_iter();
    let keys = kvs.map(|kv| (kv.key, (kv.value, kv.mod_revision, kv.lease)));
    let lease = reader.leases().read().iter().map(|(id, _)| id).sum();
    let roles = (1..100).filter(|count| reader.auth().role(format!("role{count}")).is_some());
    (
        report,
        Some(((reader.revision(), lease, roles.count()), keys.collect())),
    )
}

/// Checks that the output is the model at the revision that the report names. Returns that revision.
fn verified_revision(source: &Files, model: &Model, case: &str) -> Option<i64> {
    let (report, output) = repair(source, &["--uncommitted=false"]);
    let (summary @ (revision, ..), keys) = output?;
    assert!(
        model.summaries.contains(&summary) && revision <= model.committed_revision,
        "{case}: {report}"
    );
    let claim = format!("intact up to revision {revision},");
    assert!(report.contains(&claim), "{case}: {report}");
    assert!(
        model.history.get(revision as usize) == Some(&keys),
        "{case}: {report}"
    );
    Some(revision)
}

/// Applies one random corruption, and describes it.
fn corrupt(files: &mut Files, model: &Model, rng: &mut SmallRng) -> String {
    let file_index = rng.random_range(0..2 * files.len());
    let path = files.keys().nth(file_index).map_or(DB.into(), Clone::clone);
    let Some(bytes) = files.get_mut(&path) else {
        return "nothing".into();
    };
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let [a, b] = [(); 2].map(|()| match rng.random_range(0..8) {
        0 => rng.random_range(0..used.min(2 * PAGE)),
        _ => rng.random_range(0..used),
    });
    let page = a / PAGE * PAGE;
    let other_page = b / PAGE * PAGE;
    let kinds = [
        "cut",
        "zeroed",
        "exchanged",
        "flipped",
        "removed",
        "reverted",
    ];
    let kind = kinds[rng.random_range(0..if path == Path::new(DB) { 6 } else { 5 })];
    match kind {
        // The disk has lost some of the writes since an earlier commit.
        "reverted" => {
            let old = &model.db_versions[model.db_versions.len() - 2 - b % 6];
            let probability = [0.05, 0.3, 0.9][a % 3];
            for (page, old) in bytes
                .as_chunks_mut::<PAGE>()
                .0
                .iter_mut()
                .zip(old.as_chunks::<PAGE>().0)
            {
                if rng.random_bool(probability) {
                    page.copy_from_slice(old);
                }
            }
        }
        "cut" => bytes.truncate(if b % 2 == 0 { a } else { page }),
        "zeroed" => bytes
            .iter_mut()
            .skip(page)
            .take(PAGE)
            .for_each(|byte| *byte = 0),
        "exchanged" if page.max(other_page) + PAGE <= bytes.len() => {
            (0..PAGE).for_each(|index| bytes.swap(page + index, other_page + index));
        }
        "flipped" if a < bytes.len() => bytes[a] ^= 1 << (b % 8),
        _ => drop(files.remove(&path)),
    }
    format!("{kind} {} at {a}, {b}", path.display())
}

#[test]
fn repaired_output_matches_the_model_at_the_reported_revision() {
    let mut cases = 0;
    let mut recovered = 0;
    let mut fully_recovered = 0;
    for seed in seeds() {
        let (intact, model) = generate_files(seed);
        let case = format!("seed {seed}");
        assert_eq!(
            verified_revision(&intact, &model, &case),
            Some(model.committed_revision),
            "{case}"
        );
        let rng = &mut SmallRng::seed_from_u64(seed);
        for count in [1, 1, 1, 2, 2, 4] {
            let mut files = intact.clone();
            let corruptions: Vec<_> = (0..count)
                .map(|_| corrupt(&mut files, &model, rng))
                .collect();
            let revision = verified_revision(&files, &model, &format!("{case}: {corruptions:?}"));
            cases += 1;
            recovered += usize::from(revision.is_some());
            fully_recovered += usize::from(revision == Some(model.committed_revision));
        }
    }
    println!("{cases} damaged directories: {recovered} saved, {fully_recovered} without a loss");
    assert!(recovered * 2 > cases && fully_recovered * 4 > cases);
}

/// The pages of the database that start with a header of this kind.
fn pages_of_kind(db: &[u8], kind: u8) -> Vec<usize> {
    let has_kind = |index: &usize| {
        let page = &db[index * PAGE..];
        page[..8] == (*index as u64).to_le_bytes() && page[8..10] == [kind, 0]
    };
    (0..db.len() / PAGE).filter(has_kind).collect()
}

/// A copy of the files with these database pages zeroed.
fn with_zeroed_pages(intact: &Files, pages: impl IntoIterator<Item = usize>) -> Files {
    let mut files = intact.clone();
    let db = files.get_mut(Path::new(DB)).unwrap();
    pages
        .into_iter()
        .for_each(|page| db[page * PAGE..][..PAGE].fill(0));
    files
}

#[test]
fn repair_recovers_from_one_meta_page_only_the_database_or_only_the_wal() {
    // The first segments of seeds 2 and 3 are gone, and only seed 3 has a received database.
    let (intact, model) = generate_files(2);
    for meta in [0, 1] {
        let files = with_zeroed_pages(&intact, [meta]);
        assert_eq!(
            verified_revision(&files, &model, "a meta"),
            Some(model.committed_revision)
        );
    }
    let mut files = intact.clone();
    files.retain(|path, _| path == Path::new(DB));
    assert_eq!(verified_revision(&files, &model, "no log"), None);
    let ((revision, ..), keys) = repair(&files, &["--salvage"]).1.unwrap();
    assert!(
        (2..model.committed_revision).contains(&revision)
            && keys == model.history[revision as usize]
    );
    for (seed, is_recoverable) in [(0, true), (2, false), (3, true)] {
        let (mut files, model) = generate_files(seed);
        files.remove(Path::new(DB));
        let expected = is_recoverable.then_some(model.committed_revision);
        assert_eq!(
            verified_revision(&files, &model, "no database"),
            expected,
            "{seed}"
        );
    }
}

#[test]
fn salvage_recovers_leaf_pages_without_branch_or_meta_pages_and_reports_losses() {
    let (intact, model) = generate_files(2);
    let db = &intact[Path::new(DB)];
    for (pages, expected_text) in [
        (pages_of_kind(db, 1), "missing: revisions from 1 on"),
        (vec![0, 1], "both meta pages are invalid"),
    ] {
        let files = with_zeroed_pages(&intact, pages);
        let (report, output) = repair(&files, &[]);
        assert!(output.is_none() && report.contains("--salvage"), "{report}");
        let (report, output) = repair(&files, &["--salvage"]);
        assert!(
            report.contains(expected_text) && report.contains("NOT verified"),
            "{report}"
        );
        // Deleted keys may reappear, and then a transaction in the WAL leaves them unchanged.
        let (_, keys) = output.unwrap();
        let last = model.history.last().unwrap();
        assert!(last.keys().all(|key| keys.contains_key(key)), "{report}");
    }
}

#[test]
fn a_lost_last_overflow_page_is_not_mistaken_for_data() {
    let (mut intact, _) = generate_files(2);
    intact.retain(|path, _| path == Path::new(DB));
    let db = &intact[Path::new(DB)];
    let last_pages = pages_of_kind(db, 2).into_iter().filter_map(|page| {
        let overflow = usize::from(db[page * PAGE + 12]);
        (overflow > 0).then_some(page + overflow)
    });
    let etcd_files = silent_corruption::without_checksums(&intact, |_| {});
    for (files, expected_text) in [
        (&intact, "its checksum is missing"),
        (&etcd_files, "possibly corrupt: revisions"),
    ] {
        let (report, output) = repair(&with_zeroed_pages(files, last_pages.clone()), &[]);
        assert!(
            output.is_none() && report.contains(expected_text),
            "{report}"
        );
    }
}

#[test]
fn the_wal_reveals_a_changed_value_in_pages_without_checksums() {
    let (mut files, model) = generate_files(0);
    let db = files.get_mut(Path::new(DB)).unwrap();
    // Rewrite the leaves as etcd writes them, but change the last character of each word.
    for page in pages_of_kind(db, 2) {
        let end = (page + 1 + usize::from(db[page * PAGE + 12])) * PAGE;
        let leaf = &mut db[page * PAGE..end];
        if let [rows @ .., b'c', b'3', b'2', b'c', _, _, _, _] = leaf {
            for index in 8..rows.len() {
                if rows[index] == b' ' && rows[index - 8..index].iter().all(u8::is_ascii_digit) {
                    rows[index] = b'!';
                }
            }
            db[end - 8..end].fill(0);
            silent_corruption::remove_checksum_marker(&mut db[page * PAGE..end]);
        }
    }
    let (report, output) = repair(&files, &[]);
    assert!(report.contains("do not match WAL entry"), "{report}");
    assert!(
        output.unwrap().1 == *model.history.last().unwrap(),
        "{report}"
    );
}

#[test]
fn the_printed_command_recovers_a_member_that_fails_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let data_dir = path("data");
    let snapshot_path = path("saved.db");
    let new_dir = path("new");
    let member = MemberProcess::start_single(data_dir.as_ref(), &[]);
    for key in 0..20 {
        member.put(&format!("key{key}"), "value").unwrap();
    }
    let repair = ["etcdutl", "repair", "--data-dir", &data_dir, "--output"];
    let repair_args = |output| [&repair[..], &[output]].concat();
    assert!(tool_error(&repair_args(&snapshot_path)).ends_with("is in use; stop the member first"));
    let ports: Ports = member.ports;
    drop(member);
    fs::write(Path::new(&data_dir).join(DB), [0xff; 4 * PAGE]).unwrap();
    let (log, _) =
        MemberProcess::spawn(command("m", data_dir.as_ref(), ports), ports).wait_for_exit();
    let fatal = log.iter().rfind(|line| line["level"] == "fatal").unwrap();
    assert!(fatal["help"].as_str().unwrap().contains("etcdutl repair"));

    let path_in_data_dir = path("data/saved.db");
    assert!(tool_error(&repair_args(&path_in_data_dir)).starts_with("--output must be outside"));
    let report = tool_output(&repair_args(&snapshot_path));
    assert!(
        report.contains("intact up to revision 21, with 20 key(s)"),
        "{report}"
    );
    assert!(report.contains("\"m\" at http://127.0.0.1:"), "{report}");
    assert!(
        tool_error(&repair_args(&snapshot_path)).ends_with("exists; choose a different --output")
    );
    let mut lines = report.lines().map(str::trim);
    let recover = lines.find(|line| line.starts_with("etcdutl recover"));
    tool_output(&Vec::from_iter(recover.unwrap().split(' ')));
    tool_output(&[
        "snapshot",
        "restore",
        &snapshot_path,
        "--data-dir",
        &new_dir,
        "--name=m",
        "--initial-cluster=m=http://localhost:2380",
    ]);
    for dir in [&data_dir, &new_dir] {
        let member = MemberProcess::start(command("m", dir.as_ref(), ports), ports);
        assert_eq!(member.call(request::all_keys()).unwrap().count, 20);
    }

    // The WAL of a restored member starts at index 1, but does not contain the data.
    fs::remove_file(Path::new(&new_dir).join(DB)).unwrap();
    let error = tool_error(&["etcdutl", "repair", "--data-dir", &new_dir]);
    assert_eq!(error, "no data can be read; restore a backup");
}

#[test]
fn the_report_starts_with_a_verdict_and_the_next_command() {
    let files_without = |seed, part: &str| {
        let (mut files, _) = generate_files(seed);
        files.retain(|path, _| !path.starts_with(part));
        files
    };
    for (files, verdict, next_step) in [
        (generate_files(0).0, "no damage", "etcdutl recover"),
        (files_without(0, DB), "can be saved", "etcdutl recover"),
        (
            files_without(1, DB),
            "can be saved",
            "etcdctl endpoint health",
        ),
        (
            files_without(2, DB),
            "no data can be",
            "snapshot restore BACKUP",
        ),
        (
            files_without(2, "member/wal"),
            "cannot be verified",
            "--wal-dir",
        ),
        (
            with_zeroed_pages(&generate_files(2).0, [0, 1]),
            "cannot be verified",
            "data --salvage",
        ),
    ] {
        let (report, _) = repair(&files, &[]);
        let summary = report.split("\n\n").next().unwrap();
        assert!(
            summary.lines().next().unwrap().contains(verdict),
            "{report}"
        );
        assert!(
            summary.split_once("Next:").unwrap().1.contains(next_step),
            "{report}"
        );
    }
}
