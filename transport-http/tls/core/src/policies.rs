//! Checks the certificate policies of a chain (RFC 5280, section 6.1).
//!
//! etcd requires no particular policy, so a chain fails only if a CA requires an explicit policy and none is valid
//! along the entire path. Only the deepest level of the RFC's policy tree is needed for that decision.

use std::collections::BTreeSet;

use super::fields::Fields;

/// The object identifier anyPolicy.
const ANY: &[u8] = &[0x55, 29, 32, 0];

/// Whether a chain's policies are valid. `intermediates` starts with the issuer of `own`. As in Go, the policies of the
/// trusted root are ignored.
pub(super) fn are_valid(own: &Fields<'_>, intermediates: &[&Fields<'_>]) -> bool {
    let mut valid = BTreeSet::from([ANY]);
    let mut all_assert = true;
    // The RFC's countdown variables: `explicit_policy`, `policy_mapping` and `inhibit_anyPolicy`.
    let mut left = [usize::MAX; 3];
    for authority in intermediates.iter().rev() {
        let policies = &authority.policies;
        let [_, mappings_left, any_left] = left;
        let allows_any = any_left > 0 || authority.is_self_issued();
        valid = narrowed(valid, &policies.asserted, allows_any);
        all_assert &= !policies.asserted.is_empty();

        let mappings = || policies.mappings.iter();
        let maps_any = mappings().any(|(from, to)| *from == ANY || *to == ANY);
        if maps_any && all_assert && mappings_left > 0 {
            return false;
        }
        let applied = mappings().filter(|(from, _)| mappings_left > 0 && valid.contains(from));
        let mapped: Vec<_> = applied.map(|(_, to)| *to).collect();
        for (from, _) in mappings() {
            valid.remove(from);
        }
        valid.extend(mapped);

        let limits = [
            policies.require_explicit,
            policies.inhibit_mapping,
            policies.inhibit_any,
        ];
        for (left, limit) in left.iter_mut().zip(limits) {
            let counted = left.saturating_sub(usize::from(!authority.is_self_issued()));
            *left = counted.min(limit.unwrap_or(usize::MAX));
        }
    }
    let [optional_left, _, any_left] = left;
    let is_required = optional_left <= 1 || own.policies.require_explicit == Some(0);
    !is_required || !narrowed(valid, &own.policies.asserted, any_left > 0).is_empty()
}

/// Returns the policies that remain valid after a certificate with the `asserted` policies.
fn narrowed<'a>(
    mut valid: BTreeSet<&'a [u8]>,
    asserted: &BTreeSet<&'a [u8]>,
    allows_any: bool,
) -> BTreeSet<&'a [u8]> {
    if valid.contains(ANY) {
        valid.extend(asserted);
    }
    if !(allows_any && asserted.contains(ANY)) {
        valid.retain(|policy| *policy != ANY && asserted.contains(policy));
    }
    valid
}
