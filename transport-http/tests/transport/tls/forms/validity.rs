//! Certificate variants that have expired, are not yet valid, or are revoked.

use rcgen::{CertificateParams, date_time_ymd};

use super::{
    BOTH, CertificateCases, NEITHER, REVOKED, SERVER, ca_params,
    make::{CertAndKey, DEFAULT_OPTIONS},
    member_params, modified, set_common_name,
};

pub(super) fn add(cases: &mut CertificateCases) {
    let expired = |params| {
        modified(params, |params| {
            params.not_after = date_time_ymd(2020, 1, 1)
        })
    };
    let root = CertAndKey::self_signed(ca_params("dates"), DEFAULT_OPTIONS);
    cases.add(
        "expired",
        NEITHER,
        &[&root.issue(expired(member_params()), DEFAULT_OPTIONS)],
        &[&root],
    );
    let not_yet_valid = modified(member_params(), |params| {
        params.not_before = date_time_ymd(4000, 1, 1)
    });
    cases.add(
        "not valid yet",
        NEITHER,
        &[&root.issue(not_yet_valid, DEFAULT_OPTIONS)],
        &[&root],
    );
    for year in [1, 1969] {
        let valid_since = |params| {
            modified(params, |params| {
                params.not_before = date_time_ymd(year, 1, 1)
            })
        };
        let old_root = CertAndKey::self_signed(
            valid_since(ca_params(&format!("since {year}"))),
            DEFAULT_OPTIONS,
        );
        let leaf = old_root.issue(valid_since(member_params()), DEFAULT_OPTIONS);
        cases.add(
            format!("valid since the year {year}"),
            BOTH,
            &[&leaf],
            &[&old_root],
        );
    }
    let expired_root = CertAndKey::self_signed(expired(ca_params("expired")), DEFAULT_OPTIONS);
    cases.add(
        "an expired authority",
        NEITHER,
        &[&expired_root.issue(member_params(), DEFAULT_OPTIONS)],
        &[&expired_root],
    );
    let expired_intermediate = root.issue(expired(ca_params("expired below")), DEFAULT_OPTIONS);
    let leaf = expired_intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "an expired intermediate",
        NEITHER,
        &[&leaf, &expired_intermediate],
        &[&root],
    );
    let self_signed = expired(modified(member_params(), |params| {
        set_common_name(params, "expired lone")
    }));
    let self_signed = CertAndKey::self_signed(self_signed, DEFAULT_OPTIONS);
    cases.add(
        "trusted and expired",
        NEITHER,
        &[&self_signed],
        &[&self_signed],
    );

    let revoked = |params| {
        modified(params, |params: &mut CertificateParams| {
            params.serial_number = Some(vec![REVOKED].into());
        })
    };
    // etcd checks the CRL only for client certificates.
    cases.add(
        "revoked",
        SERVER,
        &[&root.issue(revoked(member_params()), DEFAULT_OPTIONS)],
        &[&root],
    );
    let intermediate = root.issue(revoked(ca_params("revoked below")), DEFAULT_OPTIONS);
    let leaf = intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "a revoked intermediate",
        SERVER,
        &[&leaf, &intermediate],
        &[&root],
    );
}
