//! The feature gates of `--feature-gates` (etcd: server/features/etcd_features.go).
//!
//! Invariant: the gate names are those of etcd 3.6 and 3.7, so node-bin accepts the same configurations.

use std::{collections::BTreeMap, fmt};

use go_fmt::quoted;

/// Metric label for the stage of features that are disabled by default.
const ALPHA: &str = "ALPHA";
/// Metric label for the stage of features that are enabled by default.
const BETA: &str = "BETA";

/// A feature gate.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    /// The gate's name.
    pub name: &'static str,
    /// The feature's maturity stage, as it appears in the metric label.
    pub stage: &'static str,
    /// Whether the feature is enabled by default.
    pub default: bool,
    /// Whether this server implements the feature. If not, setting the gate has no effect.
    pub has_effect: bool,
}

const fn gate(name: &'static str, stage: &'static str, default: bool, has_effect: bool) -> Gate {
    Gate {
        name,
        stage,
        default,
        has_effect,
    }
}

// The server passes these to `FeatureGates::in_effect`, so that a misspelt name does not compile.
const ALL_ALPHA: Gate = gate("AllAlpha", ALPHA, false, true);
const ALL_BETA: Gate = gate("AllBeta", BETA, false, true);
/// The `CompactHashCheck` gate.
pub const COMPACT_HASH_CHECK: Gate = gate("CompactHashCheck", ALPHA, false, true);
/// The `InitialCorruptCheck` gate.
pub const INITIAL_CORRUPT_CHECK: Gate = gate("InitialCorruptCheck", ALPHA, false, true);
/// The `LeaseCheckpoint` gate.
pub const LEASE_CHECKPOINT: Gate = gate("LeaseCheckpoint", ALPHA, false, true);
/// The `LeaseCheckpointPersist` gate.
pub const LEASE_CHECKPOINT_PERSIST: Gate = gate("LeaseCheckpointPersist", ALPHA, false, true);
/// The `SetMemberLocalAddr` gate.
pub const SET_MEMBER_LOCAL_ADDR: Gate = gate("SetMemberLocalAddr", ALPHA, false, true);
pub(crate) const STOP_GRPC_SERVICE_ON_DEFRAG: Gate =
    gate("StopGRPCServiceOnDefrag", ALPHA, false, false);
pub(crate) const TXN_MODE_WRITE_WITH_SHARED_BUFFER: Gate =
    gate("TxnModeWriteWithSharedBuffer", BETA, true, false);

/// Every gate, sorted by name.
pub const GATES: [Gate; 9] = [
    ALL_ALPHA,
    ALL_BETA,
    COMPACT_HASH_CHECK,
    INITIAL_CORRUPT_CHECK,
    LEASE_CHECKPOINT,
    LEASE_CHECKPOINT_PERSIST,
    SET_MEMBER_LOCAL_ADDR,
    STOP_GRPC_SERVICE_ON_DEFRAG,
    TXN_MODE_WRITE_WITH_SHARED_BUFFER,
];

/// Gates added in etcd 3.7, which have no effect in node-bin. etcd 3.6 does not have them, so `AllAlpha` and `AllBeta`
/// do not affect them.
const ETCD_3_7_GATES: [&str; 2] = ["FastLeaseKeepAlive", "PriorityRequest"];

/// The explicitly configured feature gates, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates(BTreeMap<&'static str, bool>);

impl FeatureGates {
    /// Parses `Name=bool,…`. The error messages match etcd's.
    pub fn parse(text: &str) -> Result<FeatureGates, String> {
        let mut gates = FeatureGates::default();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let Some((name, value)) = pair.split_once('=') else {
                return Err(format!("missing bool value for {}", pair.trim()));
            };
            let name = name.trim();
            let value = value.trim();
            let Some(enabled) = parse_bool(value) else {
                let reason = format!(
                    "strconv.ParseBool: parsing {}: invalid syntax",
                    quoted(value)
                );
                return Err(format!("invalid value of {name}={value}, err: {reason}"));
            };
            let mut newer_gates = ETCD_3_7_GATES.into_iter();
            let known = find(name).map(|gate| gate.name);
            let Some(known) = known.or_else(|| newer_gates.find(|newer| *newer == name)) else {
                return Err(format!("unrecognized feature gate: {name}"));
            };
            gates.0.insert(known, enabled);
        }
        Ok(gates)
    }

    /// Whether a gate is enabled in the configuration, even if it has no effect.
    pub(crate) fn is_set(&self, gate: &Gate) -> bool {
        self.value(gate).unwrap_or(gate.default)
    }

    /// Returns the configured value. `AllAlpha` and `AllBeta` apply to gates that are not set explicitly.
    fn value(&self, gate: &Gate) -> Option<bool> {
        let group_gate = if gate.stage == ALPHA {
            ALL_ALPHA.name
        } else {
            ALL_BETA.name
        };
        self.0.get(gate.name).or(self.0.get(group_gate)).copied()
    }

    /// Whether a feature is actually enabled. A gate that has no effect always reports its default.
    pub fn in_effect(&self, gate: &Gate) -> bool {
        if gate.has_effect {
            self.is_set(gate)
        } else {
            gate.default
        }
    }

    /// Returns the gates that the user changed but that have no effect.
    pub fn without_effect(&self) -> impl Iterator<Item = &'static str> {
        let changed = GATES
            .iter()
            .filter(|gate| self.is_set(gate) != self.in_effect(gate));
        let newer_gates = ETCD_3_7_GATES
            .into_iter()
            .filter(|name| self.0.contains_key(name));
        changed.map(|gate| gate.name).chain(newer_gates)
    }
}

pub(crate) fn find(name: &str) -> Option<&'static Gate> {
    GATES.iter().find(|gate| gate.name == name)
}

/// Formats the gates set explicitly or through `AllAlpha` or `AllBeta`, for the startup log line.
impl fmt::Display for FeatureGates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = GATES
            .iter()
            .filter_map(|gate| Some(format!("{}={}", gate.name, self.value(gate)?)));
        f.write_str(&pairs.collect::<Vec<_>>().join(","))
    }
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_alpha_enables_gates_that_are_not_set_explicitly() {
        let gates = FeatureGates::parse("AllAlpha=true, LeaseCheckpoint=false").unwrap();
        assert!(gates.is_set(find("CompactHashCheck").unwrap()));
        assert!(!gates.is_set(find("LeaseCheckpoint").unwrap()));
        assert!(gates.is_set(find("TxnModeWriteWithSharedBuffer").unwrap()));
        assert!(
            !FeatureGates::parse("AllBeta=false")
                .unwrap()
                .is_set(find("TxnModeWriteWithSharedBuffer").unwrap())
        );
    }

    #[test]
    fn a_gate_without_effect_is_reported() {
        let gates = FeatureGates::parse("AllBeta=false,StopGRPCServiceOnDefrag=true").unwrap();
        let names: Vec<_> = gates.without_effect().collect();
        assert_eq!(
            names,
            ["StopGRPCServiceOnDefrag", "TxnModeWriteWithSharedBuffer"]
        );
        for gate in GATES.iter().filter(|gate| !gate.has_effect) {
            assert_eq!(gates.in_effect(gate), gate.default, "{}", gate.name);
        }
        assert_eq!(FeatureGates::default().without_effect().count(), 0);
        let etcd_3_7_gates = FeatureGates::parse("FastLeaseKeepAlive=false").unwrap();
        assert!(etcd_3_7_gates.without_effect().eq(["FastLeaseKeepAlive"]));
        assert_eq!(
            gates.to_string(),
            "AllBeta=false,StopGRPCServiceOnDefrag=true,TxnModeWriteWithSharedBuffer=false"
        );
    }

    #[test]
    fn errors_match_etcd() {
        let parse_error = |text| FeatureGates::parse(text).unwrap_err();
        assert_eq!(parse_error("Foo=true"), "unrecognized feature gate: Foo");
        assert_eq!(parse_error("AllAlpha"), "missing bool value for AllAlpha");
        let message = "invalid value of SetMemberLocalAddr=x, err: strconv.ParseBool: parsing \"x\": invalid syntax";
        assert_eq!(parse_error("SetMemberLocalAddr=x"), message);
    }
}
