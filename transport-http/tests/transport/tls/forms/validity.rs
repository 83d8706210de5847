//! Forms that have expired, are not valid yet, or are revoked.

use rcgen::{CertificateParams, date_time_ymd};

use super::{
    BOTH, Forms, NEITHER, REVOKED, SERVER, authority,
    make::{Holder, USUAL},
    member, name, with,
};

pub(super) fn add(forms: &mut Forms) {
    let expired = |params| {
        with(params, |params| {
            params.not_after = date_time_ymd(2020, 1, 1)
        })
    };
    let root = Holder::alone(authority("dates"), USUAL);
    forms.add(
        "expired",
        NEITHER,
        &[&root.issue(expired(member()), USUAL)],
        &[&root],
    );
    let future = with(member(), |params| {
        params.not_before = date_time_ymd(4000, 1, 1)
    });
    forms.add(
        "not valid yet",
        NEITHER,
        &[&root.issue(future, USUAL)],
        &[&root],
    );
    for year in [1, 1969] {
        let since = |params| {
            with(params, |params| {
                params.not_before = date_time_ymd(year, 1, 1)
            })
        };
        let ancient = Holder::alone(since(authority(&format!("since {year}"))), USUAL);
        let leaf = ancient.issue(since(member()), USUAL);
        forms.add(
            format!("valid since the year {year}"),
            BOTH,
            &[&leaf],
            &[&ancient],
        );
    }
    let old = Holder::alone(expired(authority("expired")), USUAL);
    forms.add(
        "an expired authority",
        NEITHER,
        &[&old.issue(member(), USUAL)],
        &[&old],
    );
    let old_below = root.issue(expired(authority("expired below")), USUAL);
    let leaf = old_below.issue(member(), USUAL);
    forms.add(
        "an expired intermediate",
        NEITHER,
        &[&leaf, &old_below],
        &[&root],
    );
    let lone = expired(with(member(), |params| name(params, "expired lone")));
    let lone = Holder::alone(lone, USUAL);
    forms.add("trusted and expired", NEITHER, &[&lone], &[&lone]);

    let revoked = |params| {
        with(params, |params: &mut CertificateParams| {
            params.serial_number = Some(vec![REVOKED].into());
        })
    };
    // etcd checks the list for clients only.
    forms.add(
        "revoked",
        SERVER,
        &[&root.issue(revoked(member()), USUAL)],
        &[&root],
    );
    let below = root.issue(revoked(authority("revoked below")), USUAL);
    let leaf = below.issue(member(), USUAL);
    forms.add("a revoked intermediate", SERVER, &[&leaf, &below], &[&root]);
}
