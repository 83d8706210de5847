//! Cluster alarms, such as NOSPACE and CORRUPT. Alarms are replicated, and restrict which requests are applied (etcd:
//! server/etcdserver/api/v3alarm).

use std::{collections::BTreeSet, ops::ControlFlow};

use go_fmt::quoted;
use prost::Message;

use crate::{
    backend::{ALL_ROWS, BackendError, Batch, Bucket, View},
    error::ApplyError,
    operation::Operation,
    pb::etcdserverpb::{AlarmMember, AlarmType},
    quota::cost_of_txn,
};

/// The active alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// Pairs of alarm type and member ID. The type may be unknown to this version.
    active: BTreeSet<(i32, u64)>,
}

impl Alarms {
    /// Loads the alarms from the `alarm` bucket.
    pub(crate) fn load(view: &dyn View) -> Result<Self, BackendError> {
        let mut alarms = Alarms::default();
        view.scan(Bucket::Alarm, ALL_ROWS, &mut |key, _| {
            // Skip a corrupt row, because no request could clear that alarm. Upstream etcd, by contrast, refuses to
            // start.
            match AlarmMember::decode(key) {
                Ok(alarm) => drop(alarms.active.insert((alarm.alarm, alarm.member_id))),
                Err(error) => {
                    tracing::warn!(key = %quoted(key), %error, "ignoring a corrupt alarm record")
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(alarms)
    }

    /// Lists the active alarms of one type, or of all types for `AlarmType::None`, sorted by type and member ID.
    pub fn list(&self, alarm: i32) -> Vec<AlarmMember> {
        self.active
            .iter()
            .filter(|(alarm_type, _)| alarm == AlarmType::None as i32 || *alarm_type == alarm)
            .map(|(alarm, member_id)| AlarmMember {
                member_id: *member_id,
                alarm: *alarm,
            })
            .collect()
    }

    /// Returns whether any member has raised this alarm.
    pub fn is_active(&self, alarm: AlarmType) -> bool {
        let alarm = alarm as i32;
        self.active
            .range((alarm, 0)..=(alarm, u64::MAX))
            .next()
            .is_some()
    }

    /// Checks that no active alarm forbids the operation.
    pub(crate) fn check_allowed(&self, operation: &Operation<'_>) -> Result<(), ApplyError> {
        use Operation::*;
        let (uses_keys, adds_data) = match operation {
            Put(_) | LeaseGrant => (true, true),
            Txn(txn) => (true, cost_of_txn(txn) > 0),
            Range(_) | DeleteRange(_) | Compaction | LeaseRevoke(_) => (true, false),
            UserGet(_) | RoleGet(_) | Administration | Other => (false, false),
        };
        if uses_keys && self.is_active(AlarmType::Corrupt) {
            Err(ApplyError::Corrupt)
        } else if adds_data && self.is_active(AlarmType::Nospace) {
            Err(ApplyError::NoSpace)
        } else {
            Ok(())
        }
    }

    /// Raises an alarm. Does nothing if it is already active.
    pub(crate) fn activate(
        &mut self,
        member_id: u64,
        alarm: i32,
        batch: &mut Batch,
    ) -> AlarmMember {
        let member = AlarmMember { member_id, alarm };
        if self.active.insert((alarm, member_id)) {
            batch.put(Bucket::Alarm, member.encode_to_vec(), Vec::new());
        }
        member
    }

    /// Clears an alarm. Returns it if it was active.
    pub(crate) fn deactivate(
        &mut self,
        member_id: u64,
        alarm: i32,
        batch: &mut Batch,
    ) -> Option<AlarmMember> {
        let member = AlarmMember { member_id, alarm };
        self.active.remove(&(alarm, member_id)).then(|| {
            batch.delete(Bucket::Alarm, member.encode_to_vec());
            member
        })
    }
}
