//! Compares node-bin's database file sizes with bbolt's for the same rows, using random mixes of value lengths.
//!
//! Loads the rows into both engines, deletes some, and defragments. Fails if node-bin's file exceeds bbolt's by more
//! than 5 % plus 1 MiB.

#[path = "../../../../../kvstore/bolt/src/tests/mixes.rs"]
mod mixes;

use std::{fmt::Write, path::Path};

use anyhow::{Context, Result, bail, ensure};
use kvstore::bolt::{Change, Database, Defragmentation, Edit};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::mixes::SizeMix;
use super::{CACHE_BYTES, checksum};
use crate::{
    go_etcd::{self, GoEtcd},
    workspace,
};

const MIXES: u64 = 40;
/// Maximum total size of the values in a file, and maximum number of rows.
const MAX_BYTES: usize = 30 << 20;
const MAX_ROWS: usize = 100_000;

/// Keys, each with the length of its new value. `None` deletes the key.
type Batch = Vec<(usize, Option<usize>)>;

pub(in crate::interop) fn compare(_: &Path, _: &GoEtcd) -> Result<()> {
    let bbolt_tool = go_etcd::build_peer("bolt")?;
    println!(
        "{:>6} {:>9} {:>13} {:>12}",
        "mix", "loaded", "defragmented", "bbolt's file"
    );
    for seed in 0..MIXES {
        let mut rng = StdRng::seed_from_u64(seed);
        let mix = SizeMix::generate(&mut rng);
        let ratios = size_ratios(&bbolt_tool, &mix, &mut rng);
        let [loaded_ratio, defragmented_ratio, bbolt_file_ratio] =
            ratios.with_context(|| format!("mix {seed}, {mix:?}"))?;
        println!(
            "{seed:>6} {loaded_ratio:>9.2} {defragmented_ratio:>13.2} {bbolt_file_ratio:>12.2}"
        );
    }
    Ok(())
}

/// Returns node-bin's file size divided by bbolt's: after loading, after deletes and a defragmentation, and after
/// node-bin has defragmented bbolt's file.
fn size_ratios(bbolt_tool: &Path, mix: &SizeMix, rng: &mut StdRng) -> Result<[f64; 3]> {
    let mut puts = Batch::new();
    let mut bytes = 0;
    while bytes < MAX_BYTES && puts.len() < MAX_ROWS {
        let length = mix.sample_length(rng);
        puts.push((puts.len(), Some(length)));
        bytes += length;
    }
    let delete_ratio = rng.random_range(0.0..0.6);
    let deleted = (0..puts.len()).filter(|_| rng.random_bool(delete_ratio));
    let deletes = Batch::from_iter(deleted.map(|key| (key, None)));
    let batch_size = puts.len().div_ceil([10, 100, 500][rng.random_range(0..3)]);

    let dir = crate::tempdir()?;
    let [local_path, bbolt_path, script] =
        ["ours", "theirs", "script"].map(|name| dir.path().join(name));
    let database = Database::open(&local_path, CACHE_BYTES)?;
    let mut lines = String::new();
    for batch in puts.chunks(batch_size) {
        commit(&database, batch, &mut lines)?;
    }
    let loaded_size = database.size();
    lines += "size\n";
    for batch in deletes.chunks(batch_size) {
        commit(&database, batch, &mut lines)?;
    }
    workspace::write(&script, lines)?;
    let mut bbolt = workspace::new_command(bbolt_tool);
    let output = workspace::output_of(bbolt.arg("sizes").arg(&bbolt_path).arg(script))?;
    let sizes: Result<Vec<u64>, _> = output.lines().map(str::parse).collect();
    let [bbolt_loaded_size, bbolt_defragmented_size] = sizes?[..] else {
        bail!("bbolt has printed {output}");
    };
    let bbolt_database = Database::open(&bbolt_path, CACHE_BYTES)?;
    let ratios = [
        ratio(loaded_size, bbolt_loaded_size).context("after loading")?,
        ratio(defragment(&database)?, bbolt_defragmented_size).context("our file, defragmented")?,
        ratio(defragment(&bbolt_database)?, bbolt_defragmented_size)
            .context("bbolt's file, defragmented")?,
    ];
    // bbolt checks the relocated pages, and then continues to use the file.
    let sum = checksum(&database)?;
    drop(bbolt_database);
    workspace::output_of(
        workspace::new_command(bbolt_tool)
            .arg(&bbolt_path)
            .args(["0", &sum]),
    )?;
    Ok(ratios)
}

/// Commits a batch, and adds it to bbolt's script.
fn commit(
    database: &Database,
    batch: &[(usize, Option<usize>)],
    script: &mut String,
) -> Result<()> {
    let row = |(key, length): &(usize, Option<usize>)| {
        (format!("{key:017}"), length.map(|length| vec![0; length]))
    };
    let rows = Vec::from_iter(batch.iter().map(row));
    let changes = rows.iter().map(|(key, value)| Change {
        key: key.as_bytes(),
        edit: value.as_deref().map_or(Edit::Delete, Edit::Put),
    });
    database.commit(&[(b"key", changes.collect())])?;
    for (key, length) in batch {
        match length {
            Some(length) => writeln!(script, "put {key} {length}")?,
            None => writeln!(script, "delete {key}")?,
        }
    }
    Ok(writeln!(script, "commit")?)
}

/// Defragments a file that is at its quota, and returns its size.
fn defragment(database: &Database) -> Result<u64> {
    let size = database.size();
    let in_use = database.size_in_use();
    let mut progress = Defragmentation::waiting_for_readers().with_limit(size);
    while !database.defragment(&mut progress)? {
        ensure!(
            database.size_in_use() <= in_use,
            "more pages are in use than before"
        );
    }
    let after = database.size();
    ensure!(
        after <= size,
        "the file has grown from {size} to {after} bytes"
    );
    Ok(after)
}

fn ratio(local_size: u64, bbolt_size: u64) -> Result<f64> {
    let max_size = bbolt_size + bbolt_size / 20 + (1 << 20);
    ensure!(
        local_size <= max_size,
        "ours has {local_size} bytes, bbolt's {bbolt_size}"
    );
    Ok(local_size as f64 / bbolt_size as f64)
}
