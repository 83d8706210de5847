//! Members whose disk is full or hangs, and members without a quorum: what they report, and which requests they still
//! serve.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        DefragmentRequest, RangeRequest, SnapshotRequest, SnapshotResponse, StatusRequest,
        StatusResponse, WatchRequest, WatchResponse,
    },
};
use node_api::grpc::health::{HealthCheckRequest, HealthCheckResponse, ServingStatus};
use testkit::{request, workspace};
use tonic::{Code, Status};

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, SERVING, command, eventually, get},
};

const NO_SPACE: &str = "etcdserver: no space left on the disk of this member";
const SMALL_SEGMENTS: &str = "--unsafe-wal-segment-bytes=1048576";

/// Runs a command in a mount namespace of its own, with a volume of this size at `dir`.
fn on_volume(server: &Command, dir: &Path, megabytes: u32) -> Command {
    fs::create_dir_all(dir).unwrap();
    let unshare_command = || {
        let script = format!("mount -t tmpfs -o size={megabytes}m none \"$0\" && exec \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--map-root-user", "sh", "-c", &script]);
        command.arg(dir);
        command
    };
    workspace::output_of(unshare_command().arg("true"))
        .expect("this user may mount in a namespace");
    let mut command = unshare_command();
    command.arg(server.get_program()).args(server.get_args());
    command
}

impl MemberProcess {
    /// Uses up all free space on this member's volume. Returns the path of the filler file.
    fn fill_volume(&self, dir: &Path) -> PathBuf {
        let filler = PathBuf::from(format!("/proc/{}/root{}/filler", self.pid(), dir.display()));
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(&filler)
            .unwrap();
        while file.write_all(&[0; 4096]).is_ok() {}
        filler
    }

    fn count_keys(&self, serializable: bool) -> Result<i64, Status> {
        let request = RangeRequest {
            count_only: true,
            serializable,
            ..request::range("k", "l")
        };
        let response = self.call(request)?;
        Ok(response.count)
    }

    /// Watches a key that never changes. Returns the status with which the stream closed.
    pub(crate) fn watch_until_closed(ports: Ports) -> Status {
        let request = request::create_watch(request::watch("quiet", "", 0));
        let responses = ports.stream::<_, WatchResponse>(WatchRequest::PATH, vec![request]);
        responses.unwrap_err()
    }

    fn backup(&self) -> Result<Vec<SnapshotResponse>, Status> {
        self.stream(vec![SnapshotRequest {}])
    }

    fn status(&self) -> StatusResponse {
        self.call(StatusRequest {}).unwrap()
    }

    /// Whether `/health`, `/readyz` and the gRPC health service pass. `/livez` must always pass.
    pub(crate) fn probes(&self) -> [bool; 3] {
        let passes = |path| get(self.ports.client, path).0 == 200;
        assert!(passes("/livez"));
        let request = tonic::Request::new(HealthCheckRequest::default());
        let check = self.ports.send("/grpc.health.v1.Health/Check", request);
        let check: HealthCheckResponse = check.unwrap();
        [
            passes("/health"),
            passes("/readyz"),
            check.status() == ServingStatus::Serving,
        ]
    }
}

#[test]
#[ignore = "needs namespaces"]
fn a_follower_with_a_full_disk_rejects_clients_and_recovers() {
    let cluster = Cluster::new(3, &[SMALL_SEGMENTS]);
    let small_volume_command = on_volume(&cluster.command(2), &cluster.default_data_dir(2), 32);
    let mut others = [0, 1].map(|index| cluster.spawn(index));
    others[0].wait_for_log(SERVING);
    let mut full_member = MemberProcess::start(small_volume_command, cluster.ports[2]);
    let ports = full_member.ports;
    let watcher = thread::spawn(move || MemberProcess::watch_until_closed(ports));
    eventually("watched", || {
        full_member.metric("etcd_debugging_mvcc_watcher_total") == Some(1.0)
    });

    let value = "v".repeat(500_000);
    eventually("behind", || {
        // The WAL frees space over time, so fill the volume again.
        full_member.fill_volume(&cluster.default_data_dir(2));
        others[0].put("key", &value).unwrap();
        full_member.metric("raft_node_behind") == Some(1.0)
    });
    let close_status = watcher.join().unwrap();
    assert_eq!(
        (close_status.code(), close_status.message()),
        (Code::Unavailable, NO_SPACE)
    );
    assert_eq!(MemberProcess::watch_until_closed(ports).message(), NO_SPACE);
    assert_eq!(
        full_member.count_keys(false).unwrap_err().message(),
        NO_SPACE
    );
    full_member.count_keys(true).unwrap();
    assert_eq!(full_member.probes(), [false; 3]);
    assert_eq!(full_member.status().errors, [NO_SPACE]);
    full_member
        .wait_for_log("this member cannot keep up with the cluster; rejecting client requests");

    fs::remove_file(full_member.fill_volume(&cluster.default_data_dir(2))).unwrap();
    eventually("well", || full_member.probes() == [true; 3]);
    full_member.put("key", "value").unwrap();
}

/// Starts a single-member cluster on a small volume.
fn start_single_on_volume(data_dir: &Path, megabytes: u32, flags: &[&str]) -> MemberProcess {
    let ports = Ports::free();
    let mut server = command("m", data_dir, ports);
    server.arg(SMALL_SEGMENTS).args(flags);
    MemberProcess::start(on_volume(&server, data_dir, megabytes), ports)
}

#[test]
#[ignore = "needs namespaces"]
fn a_volume_full_of_history_is_freed_by_compaction_and_defragmentation() {
    let data_dir = tempfile::tempdir().unwrap();
    let member = start_single_on_volume(data_dir.path(), 64, &[]);
    let value = "v".repeat(100_000);
    // Puts succeed again whenever the WAL has freed space, until the database occupies nearly all of it.
    eventually("full of history", || match member.put("key", &value) {
        Ok(_) => false,
        Err(error) => {
            assert_eq!(error.message(), NO_SPACE);
            member.status().db_size > 40 << 20
        }
    });
    assert_eq!(
        member.count_keys(false).unwrap(),
        1,
        "it has all committed data"
    );
    member.call(request::delete("key", "")).unwrap();
    let compaction = member.call(request::physical_compaction(member.revision()));
    compaction.unwrap();
    member.call(DefragmentRequest {}).unwrap();
    assert!(member.status().db_size < 1 << 20);
    eventually("well", || member.probes() == [true; 3]);
    member.put("key", &value).unwrap();
}

#[test]
#[ignore = "needs namespaces"]
fn backups_fail_immediately_while_the_database_is_out_of_space() {
    let temp_dir = tempfile::tempdir().unwrap();
    let volume = temp_dir.path().join("m");
    let wal_dir = temp_dir.path().join("wal");
    let wal_dir_flag = format!("--wal-dir={}", wal_dir.display());
    let member =
        start_single_on_volume(&volume, 32, &[&wal_dir_flag, "--backend-batch-interval=1h"]);
    member.put("key", &"v".repeat(1_000_000)).unwrap();
    let filler = member.fill_volume(&volume);
    for _ in 0..20 {
        let error = member.backup().unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::FailedPrecondition, NO_SPACE)
        );
    }
    assert_eq!(member.count_keys(false).unwrap(), 1);
    fs::remove_file(filler).unwrap();
    eventually("backed up", || member.backup().is_ok());
}

#[test]
fn a_member_restarted_without_a_quorum_serves_status_and_snapshots() {
    let cluster = Cluster::new(3, &["--heartbeat-interval=20", "--election-timeout=200"]);
    let mut members = cluster.start();
    let mut survivor = members.pop().unwrap();
    survivor.put("key", "value").unwrap();
    drop(members);
    assert_eq!(survivor.terminate().code(), Some(0));

    let mut survivor = cluster.spawn(2);
    let log = survivor.wait_for_log(
        "this member is not ready; serving only status requests, snapshots and serializable reads",
    );
    assert!(
        log.iter()
            .all(|line| line["msg"] != "ready to serve client requests")
    );
    assert_eq!(survivor.status().errors, ["etcdserver: no leader"]);
    assert_eq!(survivor.count_keys(true).unwrap(), 1);
    assert!(!survivor.backup().unwrap().is_empty());
    assert_eq!(survivor.probes(), [false; 3]);
    let _second = cluster.spawn(1);
    survivor.wait_for_log("ready to serve client requests");
    eventually("well", || survivor.probes() == [true; 3]);
}
