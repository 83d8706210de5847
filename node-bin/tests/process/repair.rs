//! `etcdutl repair` on damaged directories.

mod directory;
mod doubts;
mod lost_writes;

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use kvstore::{Store, StoreConfig, backend::bolt::BoltBackend, bolt::disk::MemoryDisk};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use testkit::request;

use self::directory::{Beside, Keys, Model};
use crate::{
    member::{MemberProcess, Ports, command, program},
    tool::{error_of, output_of},
};

const PAGE: usize = 4096;
const DB: &str = "member/snap/db";

/// The content of each file, by its path below the data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files(dir: &Path) -> Files {
    let folders = ["member/snap", "member/wal"].map(|inner| fs::read_dir(dir.join(inner)));
    let paths = folders
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.unwrap().path());
    let file = |path: PathBuf| {
        (
            path.strip_prefix(dir).unwrap().into(),
            fs::read(&path).unwrap(),
        )
    };
    paths.map(file).collect()
}

fn written(seed: u64) -> (Files, Model) {
    let dir = tempfile::tempdir().unwrap();
    let model = directory::write(dir.path(), seed);
    let mut files = files(dir.path());
    files.retain(|path, _| path.extension().is_none_or(|ending| ending != "tmp"));
    (files, model)
}

fn seeds() -> std::ops::Range<u64> {
    0..env::var("REPAIR_SEEDS").map_or(8, |seeds| seeds.parse().unwrap())
}

/// The report of a repair, and the content of its output.
fn repair(source: &Files, flags: &[&str]) -> (String, Option<(Beside, Keys)>) {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let output = dir.path().join("saved.db");
    fs::create_dir(&data).unwrap();
    for (path, bytes) in source {
        fs::create_dir_all(data.join(path).parent().unwrap()).unwrap();
        fs::write(data.join(path), bytes).unwrap();
    }
    let mut tool = program("etcdutl repair --data-dir");
    tool.arg(&data).arg("--output").arg(&output);
    let ran = tool.args(flags).output().unwrap();
    let report = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    assert!(files(&data) == *source, "the source has changed: {report}");
    let left = fs::read_dir(dir.path()).unwrap().count();
    if !ran.status.success() {
        assert_eq!((ran.status.code(), left), (Some(1), 1), "{report}");
        return (report, None);
    }
    assert_eq!(left, 2, "{report}");
    let backend = BoltBackend::on(MemoryDisk::new(fs::read(output).unwrap()), 0).unwrap();
    let reader = Store::open_on(StoreConfig::new("memory"), Arc::new(backend))
        .unwrap()
        .reader();
    let found = reader.range(&request::all_keys()).unwrap().kvs.into_iter();
    let keys = found.map(|kv| (kv.key, (kv.value, kv.mod_revision, kv.lease)));
    let lease = reader.leases().read().iter().map(|(id, _)| id).sum();
    let roles = (1..100).filter(|count| reader.auth().role(format!("role{count}")).is_some());
    (
        report,
        Some(((reader.revision(), lease, roles.count()), keys.collect())),
    )
}

/// Checks that the output is the model at the revision that the report names. Returns that revision.
fn whole_up_to(source: &Files, model: &Model, case: &str) -> Option<i64> {
    let (report, output) = repair(source, &[]);
    let (beside @ (revision, ..), keys) = output?;
    assert!(
        model.beside.contains(&beside) && revision <= model.committed,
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

/// Does one random damage, and describes it.
fn damage(files: &mut Files, model: &Model, random: &mut SmallRng) -> String {
    let place = random.random_range(0..2 * files.len());
    let path = files.keys().nth(place).map_or(DB.into(), Clone::clone);
    let Some(bytes) = files.get_mut(&path) else {
        return "nothing".into();
    };
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let [a, b] = [(); 2].map(|()| match random.random_range(0..8) {
        0 => random.random_range(0..used.min(2 * PAGE)),
        _ => random.random_range(0..used),
    });
    let page = a / PAGE * PAGE;
    let other = b / PAGE * PAGE;
    let kinds = [
        "cut",
        "zeroed",
        "exchanged",
        "flipped",
        "removed",
        "reverted",
    ];
    let kind = kinds[random.random_range(0..if path == Path::new(DB) { 6 } else { 5 })];
    match kind {
        // The disk has lost some of the writes since an earlier commit.
        "reverted" => {
            let old = &model.images[model.images.len() - 2 - b % 6];
            let share = [0.05, 0.3, 0.9][a % 3];
            for (page, old) in bytes.chunks_exact_mut(PAGE).zip(old.chunks_exact(PAGE)) {
                if random.random_bool(share) {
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
        "exchanged" if page.max(other) + PAGE <= bytes.len() => {
            (0..PAGE).for_each(|at| bytes.swap(page + at, other + at));
        }
        "flipped" if a < bytes.len() => bytes[a] ^= 1 << (b % 8),
        _ => drop(files.remove(&path)),
    }
    format!("{kind} {} at {a}, {b}", path.display())
}

#[test]
fn the_output_is_the_model_at_the_revision_that_the_report_names() {
    let mut cases = 0;
    let mut saved = 0;
    let mut complete = 0;
    for seed in seeds() {
        let (sound, model) = written(seed);
        let case = format!("seed {seed}");
        assert_eq!(
            whole_up_to(&sound, &model, &case),
            Some(model.committed),
            "{case}"
        );
        let random = &mut SmallRng::seed_from_u64(seed);
        for count in [1, 1, 1, 2, 2, 4] {
            let mut files = sound.clone();
            let damages: Vec<_> = (0..count)
                .map(|_| damage(&mut files, &model, random))
                .collect();
            let revision = whole_up_to(&files, &model, &format!("{case}: {damages:?}"));
            cases += 1;
            saved += usize::from(revision.is_some());
            complete += usize::from(revision == Some(model.committed));
        }
    }
    println!("{cases} damaged directories: {saved} saved, {complete} without a loss");
    assert!(saved * 2 > cases && complete * 4 > cases);
}

/// The pages of the database that begin with a header of this kind.
fn pages_of_kind(db: &[u8], kind: u8) -> Vec<usize> {
    let has_kind = |at: &usize| {
        let page = &db[at * PAGE..];
        page[..8] == (*at as u64).to_le_bytes() && page[8..10] == [kind, 0]
    };
    (0..db.len() / PAGE).filter(has_kind).collect()
}

/// The directory of a seed with these pages of its database zeroed.
fn with_zeros(sound: &Files, pages: impl IntoIterator<Item = usize>) -> Files {
    let mut files = sound.clone();
    let db = files.get_mut(Path::new(DB)).unwrap();
    pages
        .into_iter()
        .for_each(|page| db[page * PAGE..][..PAGE].fill(0));
    files
}

#[test]
fn each_source_is_used_when_the_others_are_gone() {
    // The first segments of seeds 2 and 3 are gone, and only seed 3 has a received database.
    let (sound, model) = written(2);
    for meta in [0, 1] {
        let files = with_zeros(&sound, [meta]);
        assert_eq!(whole_up_to(&files, &model, "a meta"), Some(model.committed));
    }
    let mut files = sound.clone();
    files.retain(|path, _| path == Path::new(DB));
    assert_eq!(whole_up_to(&files, &model, "no log"), None);
    let ((revision, ..), keys) = repair(&files, &["--salvage"]).1.unwrap();
    assert!((2..model.committed).contains(&revision) && keys == model.history[revision as usize]);
    for (seed, is_saved) in [(0, true), (2, false), (3, true)] {
        let (mut files, model) = written(seed);
        files.remove(Path::new(DB));
        let expected = is_saved.then_some(model.committed);
        assert_eq!(
            whole_up_to(&files, &model, "no database"),
            expected,
            "{seed}"
        );
    }
}

#[test]
fn salvage_finds_the_leaves_of_lost_branches_and_lists_what_is_missing() {
    let (sound, model) = written(2);
    let db = &sound[Path::new(DB)];
    for (pages, words) in [
        (pages_of_kind(db, 1), "missing: revisions from 1 on"),
        (vec![0, 1], "both meta pages are invalid"),
    ] {
        let files = with_zeros(&sound, pages);
        let (report, output) = repair(&files, &[]);
        assert!(output.is_none() && report.contains("--salvage"), "{report}");
        let (report, output) = repair(&files, &["--salvage"]);
        assert!(
            report.contains(words) && report.contains("NOT verified"),
            "{report}"
        );
        // Deleted keys may be back, and then a transaction of the log leaves them as they are.
        let (_, keys) = output.unwrap();
        let last = model.history.last().unwrap();
        assert!(last.keys().all(|key| keys.contains_key(key)), "{report}");
    }
}

#[test]
fn a_lost_last_page_of_a_long_value_is_not_taken_for_data() {
    let (mut sound, _) = written(2);
    sound.retain(|path, _| path == Path::new(DB));
    let db = &sound[Path::new(DB)];
    let last_pages = pages_of_kind(db, 2).into_iter().filter_map(|page| {
        let overflow = usize::from(db[page * PAGE + 12]);
        (overflow > 0).then_some(page + overflow)
    });
    let of_go = doubts::unchecked(&sound, |_| {});
    for (files, words) in [
        (&sound, "its checksum is missing"),
        (&of_go, "possibly corrupt: revisions"),
    ] {
        let (report, output) = repair(&with_zeros(files, last_pages.clone()), &[]);
        assert!(output.is_none() && report.contains(words), "{report}");
    }
}

#[test]
fn the_log_shows_a_changed_value_in_pages_without_checksums() {
    let (mut files, model) = written(0);
    let db = files.get_mut(Path::new(DB)).unwrap();
    // As Go's server writes them, but with another last letter in each word.
    for page in pages_of_kind(db, 2) {
        let end = (page + 1 + usize::from(db[page * PAGE + 12])) * PAGE;
        let leaf = &mut db[page * PAGE..end];
        if let [rows @ .., b'c', b'3', b'2', b'c', _, _, _, _] = leaf {
            for at in 8..rows.len() {
                if rows[at] == b' ' && rows[at - 8..at].iter().all(u8::is_ascii_digit) {
                    rows[at] = b'!';
                }
            }
            db[end - 8..end].fill(0);
            doubts::close_gap(&mut db[page * PAGE..end]);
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
fn a_member_that_refuses_to_start_comes_back_by_the_printed_command() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let data = path("data");
    let saved = path("saved.db");
    let new = path("new");
    let member = MemberProcess::alone(data.as_ref(), &[]);
    for key in 0..20 {
        member.put(&format!("key{key}"), "value").unwrap();
    }
    let repair = ["etcdutl", "repair", "--data-dir", &data, "--output"];
    let with = |output| [&repair[..], &[output]].concat();
    assert!(error_of(&with(&saved)).ends_with("is in use; stop the member first"));
    let ports: Ports = member.ports;
    drop(member);
    fs::write(Path::new(&data).join(DB), [0xff; 4 * PAGE]).unwrap();
    let (log, _) = MemberProcess::spawn(command("m", data.as_ref(), ports), ports).end();
    let fatal = log.iter().rfind(|line| line["level"] == "fatal").unwrap();
    assert!(fatal["help"].as_str().unwrap().contains("etcdutl repair"));

    let inside = path("data/saved.db");
    assert!(error_of(&with(&inside)).starts_with("--output must be outside"));
    let report = output_of(&with(&saved));
    assert!(
        report.contains("intact up to revision 21, with 20 key(s)"),
        "{report}"
    );
    assert!(report.contains("\"m\" at http://127.0.0.1:"), "{report}");
    assert!(error_of(&with(&saved)).ends_with("exists; choose a different --output"));
    let restore = report.lines().last().unwrap().replace("NEW_DIR", &new);
    output_of(&restore.split_whitespace().collect::<Vec<_>>());
    let member = MemberProcess::serving(command("m", new.as_ref(), ports), ports);
    let found = member.call(request::all_keys()).unwrap();
    assert_eq!(found.count, 20);

    // The log of a restored member begins at index 1, but lacks the data.
    drop(member);
    fs::remove_file(Path::new(&new).join(DB)).unwrap();
    let error = error_of(&["etcdutl", "repair", "--data-dir", &new]);
    assert_eq!(error, "no data can be read; restore a backup");
}

#[test]
fn the_report_starts_with_a_verdict_and_the_next_command() {
    let without = |seed, part: &str| {
        let (mut files, _) = written(seed);
        files.retain(|path, _| !path.starts_with(part));
        files
    };
    for (files, verdict, next) in [
        (written(0).0, "no damage", "restore the snapshot file"),
        (without(0, DB), "can be saved", "restore the snapshot file"),
        (without(1, DB), "can be saved", "etcdctl endpoint health"),
        (without(2, DB), "no data can be", "snapshot restore BACKUP"),
        (without(2, "member/wal"), "cannot be verified", "--wal-dir"),
        (
            with_zeros(&written(2).0, [0, 1]),
            "cannot be verified",
            "saved.db --salvage",
        ),
    ] {
        let (report, _) = repair(&files, &[]);
        let summary = report.split("\n\n").next().unwrap();
        assert!(
            summary.lines().next().unwrap().contains(verdict),
            "{report}"
        );
        assert!(
            summary.split_once("Next:").unwrap().1.contains(next),
            "{report}"
        );
    }
}
