//! The Maintenance service: status, hashes, alarms, leadership (etcd: v3rpc/maintenance.go).
//!
//! Every method except `Alarm` applies only to the member that receives it. The hash methods read the entire store, so
//! they run on the offload threads.

use std::future::ready;
use std::time::Duration;

use kvstore::{
    Reader, Request,
    pb::etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
        DowngradeInfo, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
        MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
        alarm_request::AlarmAction,
    },
    version::storage_version,
};
use node_admission::in_flight::Kind;
use node_member_core::backend::ServerBackend;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::Instant,
};
use tonic::Code;
use transport_core::MemberId;

use super::{
    error::{Result, ServerError},
    outcome::completed,
    services::Rpc,
    snapshot::{BUFFERED_BYTES, send_database},
    storage::DISK_FULL_TIMEOUT,
    stream::Responses,
};

/// How long before the client's deadline a blocked defragmentation reports what it is waiting for.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);

impl<B: ServerBackend> Rpc<'_, B> {
    /// Returns the status of this member.
    pub async fn status(&self, _: StatusRequest) -> Result<StatusResponse> {
        self.user().await?;
        let raft_status = self.backend.status();
        let reader = self.backend.reader();
        let membership = reader.membership();
        let storage_version = self.backend.storage_version();
        let mut errors = Vec::new();
        if raft_status.leader.is_none() {
            errors.push(ServerError::NoLeader.to_string());
        }
        let fault = self.backend.fault();
        errors.extend(fault.map(|fault| ServerError::from(fault).to_string()));
        errors.extend(reader.alarms().iter().map(format_alarm));
        Ok(StatusResponse {
            header: self.current_header(),
            version: self.services.options.version.to_string(),
            db_size: saturating_i64(reader.size()),
            leader: raft_status.leader.map_or(0, |leader| leader.0),
            raft_index: raft_status.committed,
            raft_term: raft_status.term,
            raft_applied_index: raft_status.applied,
            errors,
            db_size_in_use: saturating_i64(reader.size_in_use()),
            is_learner: self.backend.is_learner(),
            storage_version: storage_version
                .map_or_else(String::new, |version| version.to_string()),
            db_size_quota: self
                .services
                .options
                .quota
                .limit()
                .map_or(-1, saturating_i64),
            downgrade_info: Some(DowngradeInfo {
                enabled: membership.downgrade().is_some(),
                target_version: membership.downgrade().unwrap_or_default().into(),
            }),
        })
    }

    /// Defragments this member's database without blocking reads or writes.
    pub async fn defragment(&self, _: DefragmentRequest) -> Result<DefragmentResponse> {
        self.admin().await?;
        tracing::info!("starting defragment");
        let (result_tx, mut result_rx) = oneshot::channel();
        self.backend.reader().defragment(|outcome| {
            // Fails only if the client has canceled the RPC.
            let _ = result_tx.send(outcome);
        });
        // If something is blocking the defragmentation, report it just before the deadline, while the client is still
        // waiting. The defragmentation continues regardless.
        let report_deadline = self.client.deadline().map(|deadline| {
            let remaining = deadline.saturating_duration_since(Instant::now());
            deadline - DEADLINE_MARGIN.min(remaining / 4)
        });
        let overdue_blocker = || {
            let is_late = report_deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let blocker = self.backend.reader().defragmentation_block_reason();
            blocker.filter(|_| is_late)
        };
        let is_done = || match result_rx.try_recv() {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(ServerError::Other(error.to_string())),
            Err(TryRecvError::Empty) => match overdue_blocker() {
                Some(blocker) => Err(ServerError::Other(blocker.to_string())),
                None => Ok(false),
            },
            Err(TryRecvError::Closed) => Err(ServerError::Stopped),
        };
        self.wait_for_storage(DISK_FULL_TIMEOUT, is_done).await?;
        tracing::info!("finished defragment");
        Ok(DefragmentResponse { header: None })
    }

    /// Sends the database file, followed by its SHA-256.
    pub async fn snapshot(
        &self,
        _: SnapshotRequest,
        responses: Responses<SnapshotResponse>,
    ) -> Result<()> {
        self.admin().await?;
        let _permit = self
            .client
            .account()
            .acquire(Kind::Retained, BUFFERED_BYTES)
            .await?;
        let reader = self.backend.reader();
        let offload = self.backend.offload();
        self.commit_database().await?;
        let snapshot_reader = reader.clone();
        let image = offload.disk().run(move || snapshot_reader.image()).await?;
        let image = image.map_err(|error| ServerError::Other(error.to_string()))?;
        let version = storage_version(reader.cluster_version());
        let version = version.map_or_else(String::new, |version| version.to_string());
        send_database(offload, image, version, &responses).await
    }

    /// Waits until the database file contains every write that was applied before this call.
    async fn commit_database(&self) -> Result<()> {
        let commit = self.backend.reader().start_flush();
        let is_done = || (commit.is_done()).map_err(|error| ServerError::Other(error.to_string()));
        let result = self.wait_for_storage(Duration::ZERO, is_done).await;
        // Use `FailedPrecondition`, because etcd's client would retry the request forever after `Unavailable`.
        result.map_err(|error| ServerError::Grpc(Code::FailedPrecondition, error.to_string()))
    }

    /// Commits the backend and hashes all of it. The hash is not comparable between members.
    pub async fn hash(&self, _: HashRequest) -> Result<HashResponse> {
        self.admin().await?;
        self.commit_database().await?;
        let reader = self.backend.reader();
        let hash_future =
            self.backend
                .offload()
                .read_with_permit(reader, ready(Ok(())), Reader::hash);
        let (hash, revision) = hash_future.await?;
        Ok(HashResponse {
            header: self.header_at(revision),
            hash,
        })
    }

    /// Hashes the key history up to a revision. Members with the same compaction revision return the same hash.
    pub async fn hash_kv(&self, request: HashKvRequest) -> Result<HashKvResponse> {
        self.admin().await?;
        let reader = self.backend.reader();
        let hash = move |reader: &Reader| reader.hash_kv(request.revision);
        let (hash, revision) = self
            .backend
            .offload()
            .read_with_permit(reader, ready(Ok(())), hash)
            .await?;
        Ok(HashKvResponse {
            header: self.header_at(revision),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        })
    }

    /// Lists, raises or clears alarms. All three actions go through the Raft log.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        let user = if request.action == AlarmAction::Get as i32 {
            self.user().await?
        } else {
            self.admin().await?
        };
        let proposal = Request::Alarm(request);
        let response = self.propose_as(user, proposal).await?;
        completed!(self.backend, response, Alarm)
    }

    /// Transfers leadership to another member. Only the leader can do this.
    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse> {
        self.admin().await?;
        let raft_status = self.backend.status();
        if raft_status.leader != Some(raft_status.id) {
            return Err(ServerError::NotLeader);
        }
        let target = MemberId(request.target_id);
        self.backend.move_leader(target).await?;
        Ok(MoveLeaderResponse { header: None })
    }
}

/// Converts a size to the signed integer type that etcd's API uses.
fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Formats an alarm the way Go's protobuf library prints it.
fn format_alarm(alarm: &AlarmMember) -> String {
    let mut text = String::new();
    if alarm.member_id != 0 {
        text += &format!("memberID:{} ", alarm.member_id);
    }
    match AlarmType::try_from(alarm.alarm) {
        Ok(AlarmType::None) => {}
        Ok(kind) => text += &format!("alarm:{} ", kind.as_str_name()),
        Err(_) => text += &format!("alarm:{} ", alarm.alarm),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_format_matches_etcd() {
        let text = |member_id, alarm| format_alarm(&AlarmMember { member_id, alarm });
        assert_eq!(
            text(9_372_538_179_322_589_801, 1),
            "memberID:9372538179322589801 alarm:NOSPACE "
        );
        assert_eq!(text(0, 2), "alarm:CORRUPT ");
        assert_eq!(text(1, 7), "memberID:1 alarm:7 ");
    }
}
