//! The sizes of our files and of bbolt's for the same rows, with drawn mixes of lengths.
//!
//! It loads them into both engines, deletes some rows, and defragments. It fails if our file is more than 5 % and 1 MiB
//! larger than bbolt's.

#[path = "../../../../../kvstore/bolt/src/tests/mixes.rs"]
mod mixes;

use std::{fmt::Write, path::Path};

use anyhow::{Context, Result, bail, ensure};
use kvstore::bolt::{Change, Database, Defragmentation, Edit};
use rand::{Rng, SeedableRng, rngs::StdRng};

use self::mixes::Mix;
use super::{CACHE_BYTES, checksum};
use crate::{
    go_etcd::{self, GoEtcd},
    workspace,
};

const MIXES: u64 = 40;
/// Most bytes of values in a file, and most rows.
const BYTES_MAX: usize = 30 << 20;
const ROWS_MAX: usize = 100_000;

/// Keys, each with the length of its new value. Without one, the key is deleted.
type Batch = Vec<(usize, Option<usize>)>;

pub(in crate::interop) fn compare(_: &Path, _: &GoEtcd) -> Result<()> {
    let program = go_etcd::build_peer("bolt")?;
    println!(
        "{:>6} {:>9} {:>13} {:>12}",
        "mix", "loaded", "defragmented", "bbolt's file"
    );
    for seed in 0..MIXES {
        let mut random = StdRng::seed_from_u64(seed);
        let mix = Mix::draw(&mut random);
        let ratios = one_mix(&program, &mix, &mut random);
        let [loaded, ours, theirs] = ratios.with_context(|| format!("mix {seed}, {mix:?}"))?;
        println!("{seed:>6} {loaded:>9.2} {ours:>13.2} {theirs:>12.2}");
    }
    Ok(())
}

/// Returns our size divided by bbolt's: after loading, after deletes and a defragmentation, and after our
/// defragmentation of bbolt's file.
fn one_mix(program: &Path, mix: &Mix, random: &mut StdRng) -> Result<[f64; 3]> {
    let mut puts = Batch::new();
    let mut bytes = 0;
    while bytes < BYTES_MAX && puts.len() < ROWS_MAX {
        let length = mix.length(random);
        puts.push((puts.len(), Some(length)));
        bytes += length;
    }
    let share = random.random_range(0.0..0.6);
    let deleted = (0..puts.len()).filter(|_| random.random_bool(share));
    let deletes = Batch::from_iter(deleted.map(|key| (key, None)));
    let rows = puts
        .len()
        .div_ceil([10, 100, 500][random.random_range(0..3)]);

    let dir = crate::tempdir()?;
    let [ours, theirs, script] = ["ours", "theirs", "script"].map(|name| dir.path().join(name));
    let database = Database::open(&ours, CACHE_BYTES)?;
    let mut lines = String::new();
    for batch in puts.chunks(rows) {
        commit(&database, batch, &mut lines)?;
    }
    let loaded = database.size();
    lines += "size\n";
    for batch in deletes.chunks(rows) {
        commit(&database, batch, &mut lines)?;
    }
    workspace::write(&script, lines)?;
    let mut bbolt = workspace::program(program);
    let printed = workspace::output_of(bbolt.arg("sizes").arg(&theirs).arg(script))?;
    let sizes: Result<Vec<u64>, _> = printed.lines().map(str::parse).collect();
    let [their_loaded, their_defragmented] = sizes?[..] else {
        bail!("bbolt has printed {printed}");
    };
    let adopted = Database::open(&theirs, CACHE_BYTES)?;
    let ratios = [
        ratio(loaded, their_loaded).context("after loading")?,
        ratio(defragment(&database)?, their_defragmented).context("our file, defragmented")?,
        ratio(defragment(&adopted)?, their_defragmented).context("bbolt's file, defragmented")?,
    ];
    // bbolt checks the moved pages, and goes on with them.
    let sum = checksum(&database)?;
    drop(adopted);
    workspace::output_of(workspace::program(program).arg(&theirs).args(["0", &sum]))?;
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
    let mut progress = Defragmentation::patient().below(size);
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

fn ratio(ours: u64, theirs: u64) -> Result<f64> {
    let most = theirs + theirs / 20 + (1 << 20);
    ensure!(ours <= most, "ours has {ours} bytes, bbolt's {theirs}");
    Ok(ours as f64 / theirs as f64)
}
