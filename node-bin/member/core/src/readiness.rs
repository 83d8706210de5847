//! The readiness gate, which keeps a running member from serving clients until its mode has admitted it.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::server::RunningMember;

/// The progress of a starting member towards serving clients.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Admission {
    /// It must not serve any client, for this reason.
    Blocked(String),
    /// No peer objects so far, but the member has not caught up with a leader.
    AwaitingLeader,
    /// It may become ready. This state is final.
    #[default]
    Admitted,
}

/// The conditions that one run of a member must meet before it is ready. By default, there are none.
#[derive(Default)]
pub struct ReadinessGate {
    admission: watch::Sender<Admission>,
    has_opened_early: AtomicBool,
    may_be_outdated: AtomicBool,
    has_bootstrapped: AtomicBool,
    has_recovered: AtomicBool,
    unconfirmed_revision: Mutex<Option<i64>>,
    /// Whether the member is ready only once it is a voter.
    pub requires_promotion: bool,
}

impl ReadinessGate {
    /// Creates a gate that has already admitted the member.
    pub fn open(requires_promotion: bool) -> ReadinessGate {
        ReadinessGate {
            requires_promotion,
            ..ReadinessGate::default()
        }
    }

    /// Creates the gate for a members file, whose list has no permanent learners.
    pub fn closed() -> ReadinessGate {
        let gate = ReadinessGate::open(true);
        gate.set(Admission::Blocked("checking the listed members".into()));
        gate.set_may_campaign_alone(false);
        gate
    }

    /// Sets the admission state, and wakes the tasks that wait for it.
    pub fn set(&self, admission: Admission) {
        self.admission.send_replace(admission);
    }

    /// Returns why the member has not been admitted, or `None` if it has.
    pub fn blocked_reason(&self) -> Option<String> {
        match &*self.admission.borrow() {
            Admission::Blocked(reason) => Some(reason.clone()),
            Admission::AwaitingLeader => Some("waiting to catch up with a leader".into()),
            Admission::Admitted => None,
        }
    }

    /// Waits until the member has been admitted.
    pub async fn wait_until_admitted(&self) {
        // Cannot fail: `self` holds the sender.
        let _ = self
            .admission
            .subscribe()
            .wait_for(|state| *state == Admission::Admitted)
            .await;
    }

    /// Waits until no peer objects to the member, which may be before it has a leader.
    pub async fn wait_until_unblocked(&self) {
        self.when_unblocked(|| ()).await;
    }

    /// Waits until a member without a quorum may open its client ports, and records that it does.
    pub async fn open_early(&self) {
        self.when_unblocked(|| self.has_opened_early.store(true, SeqCst))
            .await;
    }

    /// Runs `action` while the state is locked, so that whoever blocks the gate next sees its effect.
    async fn when_unblocked(&self, action: impl FnOnce()) {
        let mut admission = self.admission.subscribe();
        let _guard = admission
            .wait_for(|state| !matches!(state, Admission::Blocked(_)))
            .await;
        action();
    }

    /// Whether the client ports are open although the member has not been admitted.
    pub fn is_local_only(&self) -> bool {
        self.has_opened_early.load(SeqCst) && *self.admission.borrow() != Admission::Admitted
    }

    /// Whether the member may elect itself if its data says that it is the only voter.
    pub(crate) fn may_campaign_alone(&self) -> bool {
        !self.may_be_outdated.load(SeqCst)
    }

    /// Allows or forbids a sole voter to elect itself.
    pub fn set_may_campaign_alone(&self, allowed: bool) {
        self.may_be_outdated.store(!allowed, SeqCst);
    }

    /// Records that the member's log held only the initial membership when it started.
    pub fn set_bootstrapped(&self) {
        self.has_bootstrapped.store(true, SeqCst);
    }

    /// Records that this start has installed the result of `etcdutl recover`.
    pub fn set_recovered(&self) {
        self.has_recovered.store(true, SeqCst);
    }

    /// Whether the operator has just chosen this member's data, which is therefore not outdated.
    pub fn has_recovered(&self) -> bool {
        self.has_recovered.load(SeqCst)
    }

    /// Whether the member started empty, and must check that its peers did too.
    pub fn has_bootstrapped(&self) -> bool {
        self.has_bootstrapped.load(SeqCst)
    }

    /// Records the revision of the snapshot from which the member was restored, or `None` once its data is confirmed.
    pub fn set_unconfirmed_revision(&self, revision: Option<i64>) {
        *self.unconfirmed_revision.lock() = revision;
    }

    /// The revision at which the member was restored, as long as no majority has confirmed its data.
    pub fn unconfirmed_revision(&self) -> Option<i64> {
        *self.unconfirmed_revision.lock()
    }

    /// Whether the member is a learner that has yet to be promoted. Until it is, no other member should be taken down.
    pub fn awaits_promotion(&self, member: &RunningMember) -> bool {
        self.requires_promotion
            && (member.reader.member(member.id())).is_none_or(|local| local.is_learner)
    }
}
