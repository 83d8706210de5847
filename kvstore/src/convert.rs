//! Converts `store.redb`, the database file of earlier `node-bin` versions, to etcd's database format.
//!
//! Invariant: the old file is removed only after the new one is complete and durable. An interrupted conversion
//! restarts from the beginning.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use bytes::Bytes;
use redb::{Builder, ReadableDatabase, ReadableTable, TableDefinition};

use crate::{
    backend::{Backend, Batch, Bucket, bolt::BoltBackend},
    files::{exists, remove_if_exists, rename, sync_parent, with_suffix},
};

/// Page cache size for each of the two files. Rows are copied in order, so few pages are needed twice.
const CACHE_BYTES: usize = 32 << 20;
/// Number of bytes of rows written per commit.
const BATCH_BYTES: usize = 16 << 20;

/// Copies the rows of the old file `from` to a new database file `to`, and then removes `from`. If `to` already exists,
/// this only removes `from`. If `from` does not exist, it does nothing.
///
/// # Errors
/// If the conversion fails, both files are left unchanged.
pub fn convert_store(from: &Path, to: &Path) -> io::Result<()> {
    if !exists(from)? {
        return Ok(());
    }
    if !exists(to)? {
        tracing::info!(from = %from.display(), to = %to.display(), "converting the store to etcd's format");
        let temp_path = with_suffix(to, ".tmp.converted");
        remove_if_exists(&temp_path)?;
        // redb panics on some corrupt files. Catching the panic is safe, because its state is not used afterwards.
        catch_unwind(AssertUnwindSafe(|| copy(from, &temp_path)))
            .unwrap_or_else(|_| Err(io::Error::other("the store is damaged")))?;
        rename(&temp_path, to)?;
        sync_parent(to)?;
    }
    remove_if_exists(from)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let old_db = Builder::new()
        .set_cache_size(CACHE_BYTES)
        .open(from)
        .map_err(io::Error::other)?;
    let read_txn = old_db.begin_read().map_err(io::Error::other)?;
    let new_db = BoltBackend::open(to, CACHE_BYTES).map_err(io::Error::other)?;
    let mut batch = Batch::default();
    let mut bytes = 0;
    for bucket in Bucket::ALL {
        let table = TableDefinition::<&[u8], &[u8]>::new(bucket.name());
        let table = read_txn.open_table(table).map_err(io::Error::other)?;
        for row in table.iter().map_err(io::Error::other)? {
            let (key, value) = row.map_err(io::Error::other)?;
            let [key, value] = [key.value(), value.value()].map(Bytes::copy_from_slice);
            bytes += key.len() + value.len();
            batch.put(bucket, key, value);
            if bytes >= BATCH_BYTES {
                new_db.commit(&batch).map_err(io::Error::other)?;
                batch = Batch::default();
                bytes = 0;
            }
        }
    }
    new_db.commit(&batch).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::{fs, ops::ControlFlow};

    use kvstore_pb::mvccpb::KeyValue;
    use prost::Message;

    use super::*;
    use crate::backend::ALL_ROWS;

    #[test]
    fn a_redb_store_is_converted_to_bbolt_and_then_removed() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("store.redb");
        let to = dir.path().join("db");
        convert_store(&from, &to).unwrap();
        assert!(!to.exists(), "there was nothing to convert");
        let old_db = redb::Database::create(&from).unwrap();
        let txn = old_db.begin_write().unwrap();
        for bucket in Bucket::ALL {
            let table = TableDefinition::<&[u8], &[u8]>::new(bucket.name());
            let mut table = txn.open_table(table).unwrap();
            for row in 0..200u8 {
                table.insert(&[row][..], &[row; 100][..]).unwrap();
            }
        }
        txn.commit().unwrap();
        drop(old_db);

        convert_store(&from, &to).unwrap();
        assert!(!from.exists());
        let view = BoltBackend::open(&to, 1 << 20).unwrap().view().unwrap();
        for bucket in Bucket::ALL {
            for row in 0..200u8 {
                let value = view.get(bucket, &[row]).unwrap();
                assert_eq!(value.as_deref(), Some(&[row; 100][..]));
            }
        }
    }

    /// The server that used redb 4.6 wrote this file. It was killed after 40 puts and a delete, so redb must repair it.
    #[test]
    fn a_store_written_by_redb_4_is_converted() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("store.redb");
        let to = dir.path().join("db");
        fs::copy("tests/fixtures/store.redb", &from).unwrap();
        convert_store(&from, &to).unwrap();

        let view = BoltBackend::open(&to, 1 << 20).unwrap().view().unwrap();
        let mut rows = Vec::new();
        view.scan(Bucket::Key, ALL_ROWS, &mut |_, row| {
            let row = KeyValue::decode(row).unwrap();
            rows.push((row.key, row.value));
            ControlFlow::Continue(())
        })
        .unwrap();
        let puts = (1..=40).map(|n| (format!("key/{n}").into(), format!("value-{n}").into()));
        let deletion = (Bytes::from("key/40"), Bytes::new());
        assert_eq!(rows, puts.chain([deletion]).collect::<Vec<_>>());
    }

    #[test]
    fn a_corrupt_store_is_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("store.redb");
        let to = dir.path().join("db");
        let garbage = b"not a database at all".repeat(1000);
        fs::write(&from, &garbage).unwrap();
        convert_store(&from, &to).unwrap_err();
        assert!(!to.exists() && fs::read(&from).unwrap() == garbage);
    }
}
