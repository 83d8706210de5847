//! The Election service (etcd: server/etcdserver/api/v3election/election.go).
//!
//! The candidate with the oldest key is the leader, and that key holds the value that the leader has proclaimed. A
//! leader is not notified when its lease expires.
//!
//! Invariant: errors have the same messages as in etcd and, as in etcd, the status code `Unknown`.

use bytes::Bytes;
use kvstore::{
    ApplyError,
    pb::{
        etcdserverpb::ResponseHeader,
        mvccpb::event::EventType,
        v3electionpb::{
            CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
            ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
        },
    },
};
use node_client::concurrency;
use node_member_core::backend::ServerBackend;

use super::{
    concurrency::Changes,
    error::{Result, ServerError},
    services::Rpc,
    stream::Responses,
};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Waits until the client becomes the leader. As in etcd, the response has the header of the transaction that
    /// created the client's key.
    pub async fn campaign(
        &self,
        CampaignRequest { name, lease, value }: CampaignRequest,
    ) -> Result<CampaignResponse> {
        let entry = self.enter_contest(name, lease, value.clone()).await?;
        if entry.found.is_some_and(|existing| existing != value) {
            self.write_proclamation(&entry.own, value).await?;
        }
        if !entry.is_owner {
            self.win_contest(&entry.own).await?;
        }
        Ok(CampaignResponse {
            header: entry.header,
            leader: Some(entry.own),
        })
    }

    async fn write_proclamation(
        &self,
        leader_key: &LeaderKey,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>> {
        let request = concurrency::proclaim_request(leader_key, value);
        let response = self.txn(request).await?.into_message()?;
        if !response.succeeded {
            return Err(ServerError::Other("election: not leader".into()));
        }
        Ok(response.header)
    }

    /// Updates the leader's value.
    pub async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse> {
        let leader_key = request.leader.ok_or_else(missing_leader_key_error)?;
        let header = self.write_proclamation(&leader_key, request.value).await?;
        Ok(ProclaimResponse { header })
    }

    /// Resigns leadership. Succeeds even if leadership has already been lost.
    pub async fn resign(&self, request: ResignRequest) -> Result<ResignResponse> {
        let leader_key = request.leader.ok_or_else(missing_leader_key_error)?;
        let header = self.withdraw(leader_key).await?;
        Ok(ResignResponse { header })
    }

    /// Returns the current leader.
    pub async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse> {
        match self.owner(&request.name).await? {
            (_, None) => Err(ServerError::Other("election: no leader".into())),
            (header, kv) => Ok(LeaderResponse { header, kv }),
        }
    }

    /// Sends the current leader, followed by every change of leader or value. As in etcd, the stream ends without an
    /// error if the election's keys cannot be read. It fails if the user loses permission later.
    pub async fn observe(
        &self,
        request: LeaderRequest,
        responses: Responses<LeaderResponse>,
    ) -> Result<()> {
        let name = request.name;
        let Ok(mut owner) = self.owner(&name).await else {
            return Ok(());
        };
        loop {
            let (header, kv) = owner;
            let watch_request = concurrency::observe_request(&name, kv.as_ref(), header);
            let mut changes = self.changes(
                watch_request.key,
                watch_request.range_end,
                watch_request.start_revision - 1,
            );
            if kv.is_some() {
                responses.send(&LeaderResponse { header, kv }).await?;
                follow_leader_key(changes, header, &responses).await?;
            } else {
                changes.next().await;
            }
            owner = match self.established().owner(&name).await {
                Ok(owner) => owner,
                Err(
                    error
                    @ ServerError::Apply(ApplyError::PermissionDenied | ApplyError::UserEmpty),
                ) => return Err(error),
                Err(_) => return Ok(()),
            };
        }
    }
}

/// Sends the changes of one leader's key until the key is deleted.
async fn follow_leader_key(
    mut changes: Changes,
    header: Option<ResponseHeader>,
    responses: &Responses<LeaderResponse>,
) -> Result<()> {
    while let Some(batch) = changes.next().await {
        for event in batch.events() {
            let event = event.to_pb(false);
            if event.r#type == EventType::Delete as i32 {
                return Ok(());
            }
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let response = LeaderResponse {
                header: header.map(|header| ResponseHeader { revision, ..header }),
                kv: event.kv,
            };
            responses.send(&response).await?;
        }
    }
    Ok(())
}

fn missing_leader_key_error() -> ServerError {
    ServerError::Other("\"leader\" field must be provided".into())
}
