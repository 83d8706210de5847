//! The readiness gate, which keeps a running member from serving clients until its mode has admitted it.

use tokio::sync::watch;

use crate::server::RunningMember;

/// The conditions that one run of a member must meet before it is ready. By default, there are none.
#[derive(Default)]
pub struct ReadinessGate {
    obstacle: watch::Sender<Option<String>>,
    pub(crate) requires_promotion: bool,
}

impl ReadinessGate {
    pub(crate) fn open(requires_promotion: bool) -> ReadinessGate {
        ReadinessGate {
            requires_promotion,
            ..ReadinessGate::default()
        }
    }

    /// Creates the gate for a members file, whose list has no permanent learners.
    pub(crate) fn closed() -> ReadinessGate {
        let gate = ReadinessGate::open(true);
        gate.set(Some("checking the listed members".into()));
        gate
    }

    pub(crate) fn set(&self, obstacle: Option<String>) {
        self.obstacle.send_replace(obstacle);
    }

    /// Returns why the member has not been admitted, or `None` if it has.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.borrow().clone()
    }

    /// Waits until the member has been admitted.
    pub async fn admitted(&self) {
        // Cannot fail: `self` holds the sender.
        let _ = self.obstacle.subscribe().wait_for(Option::is_none).await;
    }

    /// Whether the member is a learner that has yet to be promoted. Until it is, no other member should be taken down.
    pub fn awaits_promotion(&self, member: &RunningMember) -> bool {
        self.requires_promotion
            && (member.reader.member(member.id())).is_none_or(|own| own.is_learner)
    }
}
