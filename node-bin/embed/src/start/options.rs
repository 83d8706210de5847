//! What one start of a member needs in addition to its configuration.

use std::sync::Arc;

use node_lifecycle::MembershipMode;
use node_member_core::{bootstrap::plan::BootPlan, readiness::ReadinessGate};

/// The decisions that the caller has made for one start of a member.
pub(crate) struct StartOptions {
    pub mode: MembershipMode,
    /// What to do if there is no WAL.
    pub plan: BootPlan,
    /// The readiness gate of the member that is about to run.
    pub gate: Arc<ReadinessGate>,
    pub early_probes: EarlyProbes,
    pub port_zero: PortZero,
    /// Whether an empty or restored member waits for a majority. An embedded one must not, because its caller may start the
    /// members one after another.
    pub awaits_majority: bool,
}

/// Whether the metrics URLs respond before the member is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlyProbes {
    /// Requests wait until the member is running, as in etcd, unless it has to ask its peers first.
    Wait,
    /// `/livez` succeeds, and the readiness probes fail.
    Respond,
}

/// What a member advertises for a URL with port 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortZero {
    /// The URL as it was given, as etcd does.
    Keep,
    /// The port that the operating system has assigned.
    Replace,
}

impl StartOptions {
    /// Returns the options for a start that only follows the configuration.
    pub(crate) fn unsupervised() -> StartOptions {
        StartOptions {
            mode: MembershipMode::Static,
            plan: BootPlan::FromFlags,
            gate: Arc::default(),
            early_probes: EarlyProbes::Wait,
            port_zero: PortZero::Keep,
            awaits_majority: false,
        }
    }
}
