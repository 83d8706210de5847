//! Checks the certificate policies of a chain (RFC 5280, section 6.1).
//!
//! etcd requires no particular policy, so a chain fails only if a CA requires an explicit policy and none is valid
//! along the entire path. Only the deepest level of the RFC's policy tree is needed for that decision.

use std::collections::BTreeSet;

use super::fields::ParsedCertificate;

/// The object identifier anyPolicy.
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

/// Whether a chain's policies are valid. `intermediates` starts with the issuer of `leaf`. As in Go, the policies of
/// the trusted root are ignored.
pub(super) fn are_valid(
    leaf: &ParsedCertificate<'_>,
    intermediates: &[&ParsedCertificate<'_>],
) -> bool {
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let mut all_assert_policies = true;
    // The RFC's countdown variables: `explicit_policy`, `policy_mapping` and `inhibit_anyPolicy`.
    let mut countdowns = [usize::MAX; 3];
    for authority in intermediates.iter().rev() {
        let policies = &authority.policies;
        let [_, mappings_left, any_left] = countdowns;
        let allows_any = any_left > 0 || authority.is_self_issued();
        valid = narrow_policies(valid, &policies.asserted, allows_any);
        all_assert_policies &= !policies.asserted.is_empty();

        let mappings = || policies.mappings.iter();
        let maps_any = mappings().any(|(from, to)| *from == ANY_POLICY || *to == ANY_POLICY);
        if maps_any && all_assert_policies && mappings_left > 0 {
            return false;
        }
        let applied_mappings =
            mappings().filter(|(from, _)| mappings_left > 0 && valid.contains(from));
        let mapped: Vec<_> = applied_mappings.map(|(_, to)| *to).collect();
        for (from, _) in mappings() {
            valid.remove(from);
        }
        valid.extend(mapped);

        let limits = [
            policies.require_explicit,
            policies.inhibit_mapping,
            policies.inhibit_any,
        ];
        for (countdown, limit) in countdowns.iter_mut().zip(limits) {
            let decremented = countdown.saturating_sub(usize::from(!authority.is_self_issued()));
            *countdown = decremented.min(limit.unwrap_or(usize::MAX));
        }
    }
    let [explicit_policy_left, _, any_left] = countdowns;
    let is_required = explicit_policy_left <= 1 || leaf.policies.require_explicit == Some(0);
    !is_required || !narrow_policies(valid, &leaf.policies.asserted, any_left > 0).is_empty()
}

/// Returns the policies that remain valid after a certificate with the `asserted` policies.
fn narrow_policies<'a>(
    mut valid: BTreeSet<&'a [u8]>,
    asserted: &BTreeSet<&'a [u8]>,
    allows_any: bool,
) -> BTreeSet<&'a [u8]> {
    if valid.contains(ANY_POLICY) {
        valid.extend(asserted);
    }
    if !(allows_any && asserted.contains(ANY_POLICY)) {
        valid.retain(|policy| *policy != ANY_POLICY && asserted.contains(policy));
    }
    valid
}
