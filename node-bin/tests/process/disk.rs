//! Tests of data directories that are corrupt, full, in use, or belong to another member.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, alarm_request::AlarmAction,
};
use testkit::{raftpb, request, workspace};

use raft_node::{DurableLog, DurableLogOptions, disk::RealDisk, wal::Metadata};
use transport_core::{ClusterId, MemberId};

use crate::member::{MemberProcess, Ports, arguments, command, eventually, get, startup_error};

/// Every file below a directory, with its content.
pub(crate) fn dir_contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(dir_contents(&path));
        } else {
            let content = fs::read(&path).unwrap();
            files.push((path, content));
        }
    }
    files.sort();
    files
}

/// Creates a data directory: a member runs, writes some values and stops.
fn populate_data_dir(data_dir: &Path) {
    let mut member = MemberProcess::start_single(data_dir, &["--unsafe-wal-segment-bytes=65536"]);
    for _ in 0..8 {
        member.put("key", &"value ".repeat(20)).unwrap();
    }
    assert_eq!(member.terminate().code(), Some(0));
}

/// Uses a data directory whose log starts with a snapshot, as it would after long use.
#[test]
fn a_missing_database_is_reported_and_no_file_is_created() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    let flags = ["--snapshot-count=5", "--backend-batch-interval=1ms"];
    let mut member = MemberProcess::start_single(&path, &flags);
    let snap = path.join("member/snap");
    // The log records a snapshot before the next one is taken.
    eventually("two snapshots", || {
        member.put("key", "value").unwrap();
        let files = dir_contents(&snap);
        let snapshots = files
            .iter()
            .filter(|(path, _)| path.extension() == Some("snap".as_ref()));
        snapshots.count() >= 2
    });
    assert_eq!(member.terminate().code(), Some(0));
    let database = snap.join("db");
    fs::remove_file(&database).unwrap();
    let before = dir_contents(&path);
    let error = startup_error(command("m", &path, Ports::free()));
    let expected = format!(
        "database file ({}) of the backend is missing",
        database.display()
    );
    assert!(error.contains(&expected), "{error}");
    assert!(dir_contents(&path) == before);
}

#[test]
fn v2_keys_are_not_discarded_without_an_explicit_flag() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    let [wal, snap] = ["wal", "snap"].map(|name| path.join("member").join(name));
    fs::create_dir_all(&snap).unwrap();
    let metadata = Metadata {
        node_id: MemberId(1),
        cluster_id: ClusterId(1),
    };
    let options = DurableLogOptions::new(Arc::new(RealDisk), wal, snap);
    let document = br#"{"Root":{"Children":{"0":{},"1":{"Children":{"old":{"Value":"1"}}}}}}"#;
    let snapshot = raftpb::snapshot(7, 2, raftpb::voters(&[1]), &document[..]);
    let mut log = DurableLog::create(&options, metadata).unwrap();
    log.reset_to_snapshot(snapshot).unwrap();
    drop(log);

    let before = dir_contents(&path);
    let error = startup_error(command("m", &path, Ports::free()));
    assert!(
        error.contains("detected disallowed custom content in v2store"),
        "{error}"
    );
    assert!(
        error.contains("--v2-deprecation=write-only-skip-check"),
        "{error}"
    );
    assert!(dir_contents(&path) == before);
    let mut skip_check_command = command("m", &path, Ports::free());
    skip_check_command.arg("--v2-deprecation=write-only-skip-check");
    let error = startup_error(skip_check_command);
    assert!(
        error.starts_with("database file"),
        "the next check: {error}"
    );
}

#[test]
fn a_corrupt_wal_is_reported_with_file_and_offset_and_left_unchanged() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    populate_data_dir(&path);
    let segment = dir_contents(&path.join("member/wal")).remove(0).0;
    let mut bytes = fs::read(&segment).unwrap();
    let text = b"value value";
    let corrupt_offset = bytes.windows(text.len()).position(|part| part == text);
    bytes[corrupt_offset.unwrap()] ^= 1;
    fs::write(&segment, bytes).unwrap();

    let before = dir_contents(&path);
    let error = startup_error(command("m", &path, Ports::free()));
    let message_prefix = format!("{} is corrupt at offset ", segment.display());
    let offset = error.split(&message_prefix).nth(1).expect(&error);
    let offset: usize = offset.split(':').next().unwrap().parse().unwrap();
    assert!(offset > 0 && offset < corrupt_offset.unwrap(), "{error}");
    assert!(dir_contents(&path) == before);
}

#[test]
fn a_corrupt_store_is_reported_and_left_unchanged() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    populate_data_dir(&path);
    let store = path.join("member/snap/db");
    let mut bytes = fs::read(&store).unwrap();
    // Overwrite both meta pages.
    bytes[..8192].fill(0xa5);
    fs::write(&store, bytes).unwrap();

    let before = dir_contents(&path);
    let error = startup_error(command("m", &path, Ports::free()));
    assert!(error.contains(&store.display().to_string()), "{error}");
    assert!(dir_contents(&path) == before);
}

#[test]
#[ignore = "needs strace"]
fn a_member_works_where_system_calls_are_interrupted_or_unsupported() {
    workspace::output_of(&mut workspace::command("strace -o/dev/null true")).unwrap();
    let syscalls = "fallocate,flock,fsync,fdatasync,ftruncate,?rename,?renameat,?unlink,?mkdir";
    for fault in [
        format!("{syscalls}:error=EINTR:when=1+2"),
        // The member syncs only directories with fsync.
        "fallocate,fsync:error=EINVAL".into(),
        "fallocate,fsync:error=EOPNOTSUPP".into(),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        for run in 0..2 {
            let ports = Ports::free();
            let mut strace = Command::new("strace");
            strace
                .args(["-D", "-f", "--seccomp-bpf", "-o/dev/null"])
                .args([format!("--trace={syscalls}"), format!("--inject={fault}")])
                .arg(env!("CARGO_BIN_EXE_node-bin"))
                .args(arguments("m", &temp_dir.path().join("m"), ports))
                .arg("--unsafe-wal-segment-bytes=65536");
            let mut member = MemberProcess::start(strace, ports);
            for _ in 0..4 {
                member.put("key", &"v".repeat(30_000)).unwrap();
            }
            assert_eq!(member.revision(), 5 + 4 * run, "{fault}");
            assert_eq!(member.terminate().code(), Some(0), "{fault}");
        }
    }
}

#[test]
fn a_locked_data_directory_is_rejected_and_its_owner_keeps_running() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    let mut owner = MemberProcess::start_single(&path, &[]);
    let error = startup_error(command("m", &path, Ports::free()));
    assert!(error.contains("is locked"), "{error}");
    assert_eq!(get(owner.ports.client, "/health").0, 200);
    owner.put("key", "value").unwrap();
    assert_eq!(owner.terminate().code(), Some(0));
}

/// A limit on the file size simulates a full disk: writes fail and the file keeps its size.
#[test]
fn a_full_disk_is_reported_and_loses_no_acknowledged_write() {
    const MAX_512_BYTE_BLOCKS: u32 = 6 * 2048;
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    let ports = Ports::free();
    let mut limited_command = Command::new("sh");
    let script = format!("trap '' XFSZ; ulimit -f {MAX_512_BYTE_BLOCKS}; exec \"$0\" \"$@\"");
    limited_command
        .args(["-c", &script, env!("CARGO_BIN_EXE_node-bin")])
        .args(arguments("m", &path, ports))
        .arg("--unsafe-wal-segment-bytes=65536");
    let mut member = MemberProcess::start(limited_command, ports);
    let value = "v".repeat(512 * 1024);
    let acknowledged_puts = (0..100)
        .take_while(|number| member.put(&format!("{number:03}"), &value).is_ok())
        .count();
    assert!((1..100).contains(&acknowledged_puts), "{acknowledged_puts}");
    let (lines, code) = member.wait_for_exit();
    // There is one fatal line, whether the log or the store fails first.
    let fatal_lines: Vec<_> = lines
        .iter()
        .filter(|line| line["level"] == "fatal")
        .collect();
    assert_eq!(fatal_lines.len(), 1, "{fatal_lines:?}");
    let reason = fatal_lines[0]["reason"].as_str().unwrap();
    assert!(
        code == Some(1) && reason.contains("File too large"),
        "{code:?} {reason}"
    );

    let member = MemberProcess::start_single(&path, &["--unsafe-wal-segment-bytes=65536"]);
    let count_request = request::count_only(request::range("0", "1"));
    let response = member.call(count_request).unwrap();
    assert!(
        response.count >= acknowledged_puts as i64,
        "{}",
        response.count
    );
}

#[test]
fn a_member_over_its_quota_recovers_after_compaction_and_defragmentation() {
    let flags = ["--quota-backend-bytes=8388608", "--auto-defrag=false"];
    let member = MemberProcess::start_in_temp_dir(&flags);
    let value = "v".repeat(1 << 20);
    let error = (0..100).find_map(|_| member.put("key", &value).err());
    let text = "etcdserver: mvcc: database space exceeded";
    assert_eq!(error.unwrap().message(), text);

    let compaction = member.call(request::physical_compaction(member.revision()));
    compaction.unwrap();
    member.call(DefragmentRequest {}).unwrap();
    // The alarm stays active until an operator clears it.
    assert_eq!(member.put("key", "value").unwrap_err().message(), text);
    let alarm_list = member.call(AlarmRequest::default()).unwrap();
    let disarm = request::alarm(
        AlarmAction::Deactivate,
        alarm_list.alarms[0].member_id,
        AlarmType::Nospace,
    );
    member.call(disarm).unwrap();
    member.put("key", "value").unwrap();
}
