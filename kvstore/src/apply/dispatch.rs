//! Dispatches and executes v3 requests. Each request is checked against alarms, auth and the quota, in that order.
//!
//! A request that is rejected because of an alarm or by auth changes nothing and does not consume a revision (etcd:
//! server/etcdserver/apply/{uber_applier,corrupt,capped,auth,quota,backend}.go).

use std::sync::Arc;

use super::{StateMachine, strip_ranges::without_ranges};
use crate::{
    auth::Identity,
    backend::Bucket,
    error::{ApplyError, FatalError},
    mvcc::{
        KeyInterval,
        compact::CompactionJob,
        deferred::Reads,
        range::header,
        restore::{SCHEDULED_COMPACT, compact_row},
        txn,
        write::{Changes, WriteTxn},
    },
    pb::etcdserverpb::{
        self as pb, AlarmType, alarm_request::AlarmAction, response_op::Response as Op,
    },
    quota::{LEASE_COST, cost_of_put, cost_of_txn},
    request::Request,
    response::{Applied, LeaseChange, Response, SideEffect},
    version::storage_version,
};

type Outcome = Result<Response, ApplyError>;

impl StateMachine {
    /// Executes a request for a user, if alarms and auth permit it.
    pub(super) fn dispatch(
        &mut self,
        entry: &mut Applied,
        user: &Identity,
        request: &Request,
    ) -> Result<Outcome, FatalError> {
        let outcome = self.execute_permitted(entry, user, request)?;
        if let (Err(rejection), Request::Txn(txn)) = (&outcome, request)
            && let Some(writes) =
                without_ranges(txn, rejection, self.state.membership.cluster_version())
        {
            let rejection = Box::new(rejection.clone());
            let outcome = self.execute_permitted(entry, user, &Request::Txn(writes))?;
            return Ok(outcome.and(Err(ApplyError::AppliedUnread(rejection))));
        }
        Ok(outcome)
    }

    fn execute_permitted(
        &mut self,
        entry: &mut Applied,
        user: &Identity,
        request: &Request,
    ) -> Result<Outcome, FatalError> {
        let outcome = match self.state.check_allowed(user, &request.into()) {
            Ok(()) => self.execute(entry, request)?,
            Err(rejection) => Err(rejection),
        };
        self.outcome.is_rejected = outcome.is_err();
        Ok(outcome)
    }

    fn execute(&mut self, entry: &mut Applied, request: &Request) -> Result<Outcome, FatalError> {
        Ok(match request {
            Request::Range(request) => {
                let mut reads = self.read_policy();
                let response = self.write(|txn| txn::range(txn, request, &mut reads));
                response.map(|response| self.respond(Op::ResponseRange(response), reads))
            }
            Request::Put(request) => {
                // A put returns at most one record, so there is no need to defer the read.
                let put = |txn: &mut WriteTxn<'_>| txn::put(txn, request, &mut Reads::immediate());
                let outcome = self.write(put).map(Response::Put);
                self.enforce_quota(entry, cost_of_put(request), outcome)
            }
            Request::DeleteRange(request) => {
                let mut reads = self.read_policy();
                let response = self.write(|txn| txn::delete_range(txn, request, &mut reads));
                response.map(|response| self.respond(Op::ResponseDeleteRange(response), reads))
            }
            Request::Txn(request) => {
                let outcome = self.txn(entry, request)?;
                self.enforce_quota(entry, cost_of_txn(request), outcome)
            }
            Request::Compaction(request) => self.compact(entry, request).map(Response::Compaction),
            Request::LeaseGrant(request) => {
                let outcome = self.grant(entry, request);
                self.enforce_quota(entry, LEASE_COST, outcome)
            }
            Request::LeaseRevoke(request) => self.revoke(entry, request),
            Request::LeaseCheckpoint(request) => self.checkpoint(entry, request),
            Request::Alarm(request) => Ok(Response::Alarm(self.alarm(request))),
            Request::ClusterVersionSet(_) | Request::ClusterMemberAttrSet(_) => {
                self.apply_effect(entry, request.into())?;
                Ok(Response::Empty)
            }
            Request::DowngradeInfoSet(request) => {
                let target = request.enabled.then(|| request.ver.clone());
                let membership = Arc::make_mut(&mut self.state.membership);
                membership.set_downgrade(target, &mut self.batch);
                self.metadata_changed = true;
                Ok(Response::Empty)
            }
            Request::DowngradeVersionTest(_) => Ok(Response::Empty),
            auth_request => self.change_auth(entry, auth_request),
        })
    }

    fn change_auth(&mut self, entry: &mut Applied, request: &Request) -> Outcome {
        let was_enabled = self.state.auth.enabled();
        let id = entry.request_id.unwrap_or_default();
        let revision = self.writer.current;
        self.metadata_changed = true;
        let auth = Arc::make_mut(&mut self.state.auth);
        let response = auth.apply(entry.index, id, request, revision, &mut self.batch)?;
        entry.side_effect = token_update(request, &response, was_enabled);
        Ok(response)
    }

    /// Returns the policy that decides whether the current entry's reads run inline or are deferred.
    fn read_policy(&self) -> Reads {
        self.max_read_bytes
            .map_or_else(Reads::immediate, Reads::with_budget)
    }

    /// Builds the response for an operation. If `reads` has deferred any reads, the result is a deferred response.
    fn respond(&self, response: Op, reads: Reads) -> Response {
        match response {
            _ if reads.has_deferred() => Response::Deferred(Box::new(
                reads.defer(response, &self.state.response_keyspace),
            )),
            Op::ResponseRange(response) => Response::Range(response),
            Op::ResponsePut(response) => Response::Put(response),
            Op::ResponseDeleteRange(response) => Response::DeleteRange(response),
            Op::ResponseTxn(response) => Response::Txn(response),
        }
    }

    /// Runs `run` in a write transaction.
    fn write<T>(&mut self, run: impl FnOnce(&mut WriteTxn<'_>) -> T) -> T {
        let mut txn = WriteTxn {
            keyspace: &self.state.keyspace,
            writer: &mut self.writer,
            leases: &self.state.leases,
            batch: &mut self.batch,
            changes: Changes::default(),
        };
        let outcome = run(&mut txn);
        let changes = txn.finish();
        self.outcome.deleted += changes.deletes;
        self.changes.add(changes);
        outcome
    }

    fn txn(
        &mut self,
        entry: &mut Applied,
        request: &pb::TxnRequest,
    ) -> Result<Outcome, FatalError> {
        let index = entry.index;
        let mut reads = self.read_policy();
        let mut branches = std::mem::take(&mut self.outcome.branches);
        let response = self.write(|txn| {
            let path = match txn::prepare(txn, request) {
                Ok(path) => path,
                Err(rejection) => return Ok(Err(rejection)),
            };
            path.list_branches(&mut branches);
            match txn::execute(txn, &path, request, &mut reads) {
                Ok(response) => Ok(Ok(pb::TxnResponse {
                    header: header(txn.revision()),
                    ..response
                })),
                Err(error) => Err(FatalError::Impossible {
                    index,
                    reason: format!("a transaction failed after it had passed validation: {error}"),
                }),
            }
        })?;
        self.outcome.branches = branches;
        Ok(response.map(|response| self.respond(Op::ResponseTxn(response), reads)))
    }

    /// Asks for the NOSPACE alarm if the executed request exceeded this member's quota. The request has taken effect on
    /// every member, so it must not be reported as failed, as it is in etcd.
    fn enforce_quota(&self, entry: &mut Applied, cost: u64, outcome: Outcome) -> Outcome {
        let used = self.state.keyspace.sizes.total();
        if outcome.is_ok()
            && !self.quota.has_room(used, cost)
            && !self.state.alarms.is_active(AlarmType::Nospace)
        {
            entry.side_effect = Some(SideEffect::RaiseNoSpace);
        }
        outcome
    }

    fn compact(
        &mut self,
        entry: &mut Applied,
        request: &pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, ApplyError> {
        let revision = request.revision;
        let previous = self.writer.compacted;
        if revision <= previous {
            return Err(ApplyError::Compacted);
        }
        if revision > self.writer.current {
            return Err(ApplyError::FutureRevision);
        }
        self.jobs.push(CompactionJob {
            revision,
            previous,
            hash: self.state.keyspace.finished_compaction() == previous,
        });
        self.writer.compacted = revision;
        self.batch
            .put(Bucket::Meta, SCHEDULED_COMPACT, compact_row(revision));
        entry.side_effect = Some(SideEffect::Compacted(revision));
        Ok(pb::CompactionResponse {
            header: header(self.writer.current),
        })
    }

    fn grant(&mut self, entry: &mut Applied, request: &pb::LeaseGrantRequest) -> Outcome {
        let mut leases = self.state.leases.write();
        let ttl = leases.grant(request.id, request.ttl, &mut self.batch)?;
        drop(leases);
        self.metrics.lease_granted(ttl);
        entry.leases = Some(LeaseChange::Granted {
            id: request.id,
            ttl_s: ttl,
        });
        Ok(Response::LeaseGrant(pb::LeaseGrantResponse {
            header: header(self.writer.current),
            id: request.id,
            ttl,
            error: String::new(),
        }))
    }

    /// Revokes a lease and deletes its keys in one transaction, in ascending order.
    fn revoke(&mut self, entry: &mut Applied, request: &pb::LeaseRevokeRequest) -> Outcome {
        let keys = self
            .state
            .leases
            .write()
            .revoke(request.id, &mut self.batch)?;
        self.write(|txn| {
            for key in keys {
                txn.delete(KeyInterval::One(&key));
            }
        });
        self.metrics.lease_revoked.increment(1);
        entry.leases = Some(LeaseChange::Revoked(request.id));
        Ok(Response::LeaseRevoke(pb::LeaseRevokeResponse {
            header: header(self.writer.current),
        }))
    }

    fn checkpoint(&mut self, entry: &mut Applied, request: &pb::LeaseCheckpointRequest) -> Outcome {
        // From cluster version 3.6, which introduced the storage version, checkpoints are always persisted. Before 3.6,
        // they are only persisted if this member is configured to do so.
        let persist = self.persist_checkpoints
            || storage_version(self.state.membership.cluster_version()).is_some();
        let mut leases = self.state.leases.write();
        for checkpoint in &request.checkpoints {
            leases.checkpoint(
                checkpoint.id,
                checkpoint.remaining_ttl,
                persist,
                &mut self.batch,
            )?;
        }
        drop(leases);
        entry.leases = Some(LeaseChange::Checkpointed(request.checkpoints.clone()));
        Ok(Response::LeaseCheckpoint(pb::LeaseCheckpointResponse {
            header: header(self.writer.current),
        }))
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        let member_id = request.member_id;
        let alarm = request.alarm;
        let active = Arc::make_mut(&mut self.state.alarms);
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                return pb::AlarmResponse {
                    header: None,
                    alarms: active.list(alarm),
                };
            }
            Ok(AlarmAction::Activate) if alarm != AlarmType::None as i32 => {
                Some(active.activate(member_id, alarm, &mut self.batch))
            }
            Ok(AlarmAction::Deactivate) => active.deactivate(member_id, alarm, &mut self.batch),
            _ => None,
        };
        if alarms.is_some() {
            let is_raised = request.action == AlarmAction::Activate as i32;
            let kind = AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
            self.metrics.set_alarm(member_id, kind, is_raised);
            self.metadata_changed = true;
        }
        pb::AlarmResponse {
            header: None,
            alarms: alarms.into_iter().collect(),
        }
    }
}

/// Returns the update to this member's auth tokens that an auth request requires, if any.
fn token_update(request: &Request, response: &Response, was_enabled: bool) -> Option<SideEffect> {
    match (request, response) {
        // A login without a simple token prefix receives a signed token, which members do not need to store.
        (Request::Authenticate(login), Response::Authenticate(response))
            if !login.simple_token.is_empty() =>
        {
            Some(SideEffect::RememberToken {
                token: response.token.clone(),
                username: login.name.clone(),
            })
        }
        (Request::AuthUserDelete(delete), _) => {
            Some(SideEffect::ForgetTokens(Some(delete.name.clone())))
        }
        (Request::AuthUserChangePassword(change), _) => {
            Some(SideEffect::ForgetTokens(Some(change.name.clone())))
        }
        (Request::AuthDisable(_), _) if was_enabled => Some(SideEffect::ForgetTokens(None)),
        _ => None,
    }
}
