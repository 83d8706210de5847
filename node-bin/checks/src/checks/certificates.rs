//! Certificate expiry checks.
//!
//! Thresholds are a fraction of the certificate's lifetime: a one-day certificate is renewed hours before it expires,
//! whereas replacing a CA takes months.

use crate::{
    cluster::{Cluster, Member},
    details::Lifetime,
    finding::{Level, Notes},
    limits,
    text::time,
};

const METRIC: &str = "seconds until the certificate ends";
/// The certificate lifetime to assume when only [`Member::certificate_left`] is known, since that field does not say
/// when the validity period began.
const YEAR: f64 = 365.0 * 86_400.0;

/// Checks the validity period at the time `at`. Returns `None` if the certificate is valid and does not expire soon.
/// Otherwise returns the level, a text such as "expires in 3 days", and `[seconds left, warning threshold]`.
fn judge(lifetime: Lifetime, at: f64) -> Option<(Level, String, [f64; 2])> {
    let left = lifetime.end - at;
    let life = lifetime.end - lifetime.begin;
    let limit = (life * limits::LIFE_SHARE).min(YEAR);
    let urgent = (life * limits::LIFE_SHARE_PROBLEM).min(limits::CERTIFICATE);
    let (is_problem, state) = match left {
        _ if at < lifetime.begin => (
            true,
            format!("is not valid for another {}", time(lifetime.begin - at)),
        ),
        ..0.0 => (true, format!("expired {} ago", time(-left))),
        _ if left < limit => (left < urgent, format!("expires in {}", time(left))),
        _ => return None,
    };
    Some((Level::problem_if(is_problem), state, [left, limit]))
}

/// Returns what fails when the certificate given by `flag` is invalid, and how to renew it.
fn explain(flag: &str, member: &Member) -> (&'static str, String) {
    let effect = match flag.starts_with("peer-") {
        true => {
            "Every new peer connection needs it, so the member would be cut off after a restart."
        }
        false => "Every new client connection needs it.",
    };
    let step = match flag.strip_suffix("cert-file") {
        Some(begin) => format!(
            "Renew the files given by `--{flag}` and `--{begin}key-file`; no restart is needed. With kubeadm, run \
             `kubeadm certs renew all`."
        ),
        None => {
            let restart = match member.is_ours() {
                true => "",
                false => " Upstream etcd only reads this file at startup.",
            };
            format!(
                "Add a new CA to the `--{flag}` file on every member, then reissue all certificates from it.{restart}"
            )
        }
    };
    (effect, step)
}

pub(super) fn certificate(cluster: &Cluster, notes: &mut Notes) {
    let context = notes.context;
    notes.each(cluster, |notes, member| {
        let details = context.of(member);
        let mut all = details.now.certificates.clone();
        all.extend(details.shown.clone());
        if let Some(left) = member.certificate_left.filter(|left| left.is_finite()) {
            let begin = context.at + left.min(YEAR) - YEAR;
            let end = context.at + left;
            all.entry("cert-file".into())
                .or_insert(Lifetime { begin, end });
        }
        for (flag, lifetime) in &all {
            let Some((level, state, [left, limit])) = judge(*lifetime, context.at) else {
                continue;
            };
            let what = match &**flag {
                "trusted-ca-file" => "a client CA certificate",
                "peer-trusted-ca-file" => "a peer CA certificate",
                _ if flag.starts_with("peer-") => "a peer certificate",
                _ => "a certificate",
            };
            let (effect, step) = explain(flag, member);
            notes
                .blame(level, member, &format!("has {what} that {state}"))
                .because(format!(
                    "This is the certificate in `--{flag}` or one of its issuers. {effect}"
                ))
                .measured(METRIC, left, limit)
                .step(step);
        }
        // The check is complete only if this field is set, which means that the observer has collected all the
        // certificates it can.
        member.certificate_left.map(drop)
    });
    for (option, lifetime) in &context.certificates {
        if let Some((level, state, [left, limit])) = judge(*lifetime, context.at) {
            notes
                .found(level, format!("the certificate given by `--{option}` {state}"))
                .because("This command uses the certificate. Other clients that use the same file, or a certificate \
                 of the same age, are affected too.")
                .measured(METRIC, left, limit)
                .step("Renew it, and check the other clients' certificates.");
        }
    }
}
