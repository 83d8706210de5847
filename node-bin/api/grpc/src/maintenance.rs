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
use node_member_core::{backend::ServerBackend, error::CallError};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::Instant,
};
use tonic::Code;
use transport_core::MemberId;

use super::{
    error::{Result, ServerError},
    outcome::completed,
    services::Call,
    snapshot::{HELD_BYTES, send_database},
    storage::SPACE_TIMEOUT,
    stream::Responses,
};

/// How long before the client's deadline a blocked defragmentation reports what it is waiting for.
const ANSWER_TIME: Duration = Duration::from_millis(500);

impl<B: ServerBackend> Call<'_, B> {
    /// Returns the status of this member.
    pub async fn status(&self, _: StatusRequest) -> Result<StatusResponse> {
        self.user().await?;
        let raft = self.backend.status();
        let reader = self.backend.reader();
        let membership = reader.membership();
        let storage_version = self.backend.storage_version();
        let mut errors = Vec::new();
        if raft.leader.is_none() {
            errors.push(ServerError::NoLeader.to_string());
        }
        let trouble = self.backend.trouble();
        errors.extend(trouble.map(|trouble| CallError::Unwell(trouble).to_string()));
        errors.extend(reader.alarms().iter().map(alarm_text));
        Ok(StatusResponse {
            header: self.current_header(),
            version: self.services.options.version.to_string(),
            db_size: signed(reader.size()),
            leader: raft.leader.map_or(0, |leader| leader.0),
            raft_index: raft.committed,
            raft_term: raft.term,
            raft_applied_index: raft.applied,
            errors,
            db_size_in_use: signed(reader.size_in_use()),
            is_learner: self.backend.is_learner(),
            storage_version: storage_version
                .map_or_else(String::new, |version| version.to_string()),
            db_size_quota: self.services.options.quota.limit().map_or(-1, signed),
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
        let (ended, mut end) = oneshot::channel();
        self.backend.reader().defragment(|outcome| {
            // Fails only if the client has cancelled the RPC.
            let _ = ended.send(outcome);
        });
        // If something is blocking the defragmentation, report it just before the deadline, while the client is still
        // waiting. The defragmentation continues regardless.
        let last_moment = self.caller.deadline().map(|deadline| {
            let left = deadline.saturating_duration_since(Instant::now());
            deadline - ANSWER_TIME.min(left / 4)
        });
        let obstacle = || {
            let is_late = last_moment.is_some_and(|moment| Instant::now() >= moment);
            let obstacle = self.backend.reader().defragmentation_obstacle();
            obstacle.filter(|_| is_late)
        };
        let has_ended = || match end.try_recv() {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(ServerError::Other(error.to_string())),
            Err(TryRecvError::Empty) => match obstacle() {
                Some(obstacle) => Err(ServerError::Other(obstacle.to_string())),
                None => Ok(false),
            },
            Err(TryRecvError::Closed) => Err(ServerError::Stopped),
        };
        self.until_stored(SPACE_TIMEOUT, has_ended).await?;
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
        let _share = self.caller.account().take(Kind::Whole, HELD_BYTES).await?;
        let reader = self.backend.reader();
        let offload = self.backend.offload();
        self.commit_database().await?;
        let imaging = reader.clone();
        let image = offload.disk().try_run(move || imaging.image()).await?;
        let image = image.map_err(|error| ServerError::Other(error.to_string()))?;
        let version = storage_version(reader.cluster_version());
        let version = version.map_or_else(String::new, |version| version.to_string());
        send_database(offload, image, version, &responses).await
    }

    /// Waits until the database file contains every write that was applied before this call.
    async fn commit_database(&self) -> Result<()> {
        let commit = self.backend.reader().begin_flush();
        let is_done = || (commit.is_done()).map_err(|error| ServerError::Other(error.to_string()));
        let stored = self.until_stored(Duration::ZERO, is_done).await;
        // Use `FailedPrecondition`, because etcd's client would retry the request forever after `Unavailable`.
        stored.map_err(|error| ServerError::Grpc(Code::FailedPrecondition, error.to_string()))
    }

    /// Commits the backend and hashes all of it. The hash is not comparable between members.
    pub async fn hash(&self, _: HashRequest) -> Result<HashResponse> {
        self.admin().await?;
        self.commit_database().await?;
        let reader = self.backend.reader();
        let hashing = self
            .backend
            .offload()
            .try_read_in_turn(reader, ready(Ok(())), Reader::hash);
        let (hash, revision) = hashing.await?;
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
            .try_read_in_turn(reader, ready(Ok(())), hash)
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
        let response = self.try_propose_as(user, proposal).await?;
        completed!(self.backend, response, Alarm)
    }

    /// Transfers leadership to another member. Only the leader can do this.
    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse> {
        self.admin().await?;
        let raft = self.backend.status();
        if raft.leader != Some(raft.id) {
            return Err(ServerError::NotLeader);
        }
        let target = MemberId(request.target_id);
        self.backend.move_leader(target).await?;
        Ok(MoveLeaderResponse { header: None })
    }
}

/// Converts a size to the signed integer type that etcd's API uses.
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Formats an alarm the way Go's protobuf library prints it.
fn alarm_text(alarm: &AlarmMember) -> String {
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
    fn alarms_are_printed_as_in_go() {
        let text = |member_id, alarm| alarm_text(&AlarmMember { member_id, alarm });
        assert_eq!(
            text(9_372_538_179_322_589_801, 1),
            "memberID:9372538179322589801 alarm:NOSPACE "
        );
        assert_eq!(text(0, 2), "alarm:CORRUPT ");
        assert_eq!(text(1, 7), "memberID:1 alarm:7 ");
    }
}
