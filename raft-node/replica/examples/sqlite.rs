//! A replicated SQLite database, as an example of a state that persists itself. Run it in three terminals, with `ID`
//! set to 1, 2 and 3:
//!
//! ```console
//! $ export URLS="http://127.0.0.1:7001 http://127.0.0.1:7002 http://127.0.0.1:7003"
//! $ ID=1 DIR=target/sqlite/1 cargo run --package raft-node-replica --example sqlite
//! ```
//!
//! Type one statement per line in any of them. A `select` is a linearizable read, and every other statement is
//! replicated through the log. All members must use the same version of SQLite.

use std::{
    env,
    error::Error,
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use raft_node_replica::{OnDisk, Persistent, Replica};
use rusqlite::{Connection, ErrorCode, OptionalExtension, types::Value};

/// The allowed statements, which modify rows and tables. Others, such as `commit`, would end the replica's transaction.
const ALLOWED_VERBS: &str = "alter create delete drop insert replace update with";
/// Forbidden words, which would end the replica's transaction or give different results on different members or after a
/// restart.
const FORBIDDEN_WORDS: &str = "rollback replica_bookmark temp temporary random randomblob changes total_changes last_insert_rowid \
    date time datetime julianday unixepoch strftime timediff current_date current_time current_timestamp";

pub(crate) struct Database {
    path: PathBuf,
    /// The connection always has an open transaction. Reads use it too, so they see the commands applied since the last
    /// commit.
    connection: Mutex<Connection>,
}

impl Database {
    pub(crate) fn open(dir: &Path) -> io::Result<Database> {
        fs::create_dir_all(dir)?;
        let path = dir.join("data.sqlite");
        let connection = Mutex::new(connect(&path).map_err(io::Error::other)?);
        Ok(Database { path, connection })
    }

    pub(crate) fn select(&self, sql: &str) -> rusqlite::Result<Vec<Vec<Value>>> {
        let connection = self.connection.lock();
        let mut statement = connection.prepare(sql)?;
        let columns = statement.column_count();
        let rows = statement.query_map([], |row| {
            (0..columns).map(|column| row.get(column)).collect()
        })?;
        rows.collect()
    }
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open(path)?;
    // SQLite commits by deleting the journal. `extra` makes that deletion durable.
    connection.execute_batch(
        "pragma synchronous = extra;
         create table if not exists replica_bookmark (id integer primary key, bytes blob);
         begin",
    )?;
    Ok(connection)
}

/// Scans a statement's words to catch statements that cannot be replicated. It only guards against mistakes.
fn check_replicable(sql: &str) -> Result<(), String> {
    let contains = |list: &str, word: &str| {
        list.split(' ')
            .any(|listed| listed.eq_ignore_ascii_case(word))
    };
    if !contains(
        ALLOWED_VERBS,
        sql.split_whitespace().next().unwrap_or_default(),
    ) {
        return Err(format!(
            "a statement begins with `select`, or with one of: {ALLOWED_VERBS}"
        ));
    }
    let mut words = sql.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    match words.find(|word| contains(FORBIDDEN_WORDS, word)) {
        Some(word) => Err(format!("a statement with `{word}` cannot be replicated")),
        None => Ok(()),
    }
}

impl Persistent for Database {
    type Command = String;
    /// The number of changed rows, or the statement's error message.
    type Output = Result<usize, String>;

    fn apply(&mut self, sql: String) -> io::Result<Self::Output> {
        use ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
        if let Err(reason) = check_replicable(&sql) {
            return Ok(Err(reason));
        }
        let connection = self.connection.get_mut();
        let before = connection.total_changes();
        let Err(error) = connection.execute(&sql, []) else {
            return Ok(Ok((connection.total_changes() - before) as usize));
        };
        match error.sqlite_error_code() {
            // These errors are deterministic, so every member gets the same one.
            None | Some(ConstraintViolation | TooBig | TypeMismatch | Unknown) => {
                Ok(Err(error.to_string()))
            }
            Some(_) => Err(io::Error::other(error)),
        }
    }

    fn commit(&mut self, bookmark: &[u8]) -> io::Result<()> {
        let connection = self.connection.get_mut();
        let write_result =
            connection.execute("replace into replica_bookmark values (0, ?1)", [bookmark]);
        let commit_result = write_result.and_then(|_| connection.execute_batch("commit; begin"));
        commit_result.map_err(io::Error::other)
    }

    fn bookmark(&self) -> io::Result<Option<Vec<u8>>> {
        let connection = self.connection.lock();
        let stored =
            connection.query_row("select bytes from replica_bookmark", [], |row| row.get(0));
        stored.optional().map_err(io::Error::other)
    }

    /// This is called right after a commit, when the file contains the entire database.
    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        io::copy(&mut File::open(&self.path)?, writer).map(drop)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> io::Result<()> {
        let temp_path = self.path.with_extension("next");
        let mut file = File::create(&temp_path)?;
        io::copy(reader, &mut file)?;
        file.sync_all()?;
        // Close the old connection first, which also removes its journal.
        let connection = self.connection.get_mut();
        *connection = Connection::open_in_memory().map_err(io::Error::other)?;
        let dir = File::open(self.path.with_file_name("."))?;
        dir.sync_all()?;
        fs::rename(temp_path, &self.path)?;
        dir.sync_all()?;
        *connection = connect(&self.path).map_err(io::Error::other)?;
        Ok(())
    }
}

async fn handle_line(
    replica: &Replica<OnDisk<Database>>,
    sql: String,
) -> Result<String, Box<dyn Error>> {
    if sql.to_lowercase().starts_with("select") {
        return Ok(format!(
            "{:?}",
            replica.read(|database| database.select(&sql)).await??
        ));
    }
    let rows = replica.propose_once(replica.token(), sql).await??;
    Ok(format!("{rows} rows changed"))
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let var = |name| env::var(name).map_err(|_| format!("set {name}"));
    let dir = PathBuf::from(var("DIR")?);
    let replica = Replica::builder(var("ID")?.parse::<u64>()?, &dir)
        .bootstrap((1..).zip(var("URLS")?.split(' ')))
        // For an `OnDisk` state, a snapshot is just a commit, so frequent snapshots are cheap.
        .snapshot_after(1000, 4 << 20)
        .start(OnDisk(Database::open(&dir)?))
        .await?;
    println!("ready");
    for line in io::stdin().lines() {
        match handle_line(&replica, line?.trim().into()).await {
            Ok(text) => println!("{text}"),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(replica.stop().await?)
}
