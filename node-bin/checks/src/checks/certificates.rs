//! Certificate expiry checks.
//!
//! Thresholds are a fraction of the certificate's lifetime: a one-day certificate is renewed hours before it expires,
//! whereas replacing a CA takes months.

use crate::{
    cluster::{Cluster, Member},
    finding::{Collector, Level},
    limits,
    reading::Validity,
    text::time,
};

const METRIC: &str = "seconds until the certificate ends";
const YEAR: f64 = 365.0 * 86_400.0;

/// Checks the validity period at the time `now`. Returns `None` if the certificate is valid and does not expire soon.
/// Otherwise returns the level, a text such as "expires in 3 days", and `[seconds left, warning threshold]`.
fn check_validity(validity: Validity, now: f64) -> Option<(Level, String, [f64; 2])> {
    let remaining = validity.end - now;
    let duration = validity.end - validity.begin;
    let limit = (duration * limits::CERTIFICATE_FRACTION).min(YEAR);
    let urgent_limit = (duration * limits::CERTIFICATE_FRACTION_PROBLEM).min(limits::CERTIFICATE);
    let (is_problem, state) = match remaining {
        _ if now < validity.begin => (
            true,
            format!("is not valid for another {}", time(validity.begin - now)),
        ),
        ..0.0 => (true, format!("expired {} ago", time(-remaining))),
        _ if remaining < limit => (
            remaining < urgent_limit,
            format!("expires in {}", time(remaining)),
        ),
        _ => return None,
    };
    Some((Level::problem_if(is_problem), state, [remaining, limit]))
}

/// Returns what fails when the certificate given by `flag` is invalid, and how to renew it.
fn explain(flag: &str, member: &Member) -> (&'static str, String) {
    let effect = if flag.starts_with("peer-") {
        "Every new peer connection needs it, so the member would be cut off after a restart."
    } else {
        "Every new client connection needs it."
    };
    let step = match flag.strip_suffix("cert-file") {
        Some(prefix) => format!(
            "Renew the files given by `--{flag}` and `--{prefix}key-file`; no restart is needed. With kubeadm, run \
             `kubeadm certs renew all`."
        ),
        None => {
            let restart = if member.is_node_bin() {
                ""
            } else {
                " Upstream etcd only reads this file at startup."
            };
            format!(
                "Add a new CA to the `--{flag}` file on every member, then reissue all certificates from it.{restart}"
            )
        }
    };
    (effect, step)
}

pub(super) fn certificate_expiry(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        for (flag, validity) in member.certificates() {
            let Some((level, state, [remaining, limit])) = check_validity(*validity, cluster.at)
            else {
                continue;
            };
            let description = match flag.as_str() {
                "trusted-ca-file" => "a client CA certificate",
                "peer-trusted-ca-file" => "a peer CA certificate",
                _ if flag.starts_with("peer-") => "a peer certificate",
                _ => "a certificate",
            };
            let (effect, step) = explain(flag, member);
            collector
                .add_member_finding(level, member, &format!("has {description} that {state}"))
                .explain(format!(
                    "This is the certificate in `--{flag}` or one of its issuers. {effect}"
                ))
                .add_evidence(METRIC, remaining, limit)
                .add_step(step);
        }
        member.has_all_certificates.then_some(())
    });
    for (option, validity) in &cluster.certificates {
        if let Some((level, state, [remaining, limit])) = check_validity(*validity, cluster.at) {
            collector
                .add_finding(level, format!("the certificate given by `--{option}` {state}"))
                .explain("This command uses the certificate. Other clients that use the same file, or a certificate \
                 of the same age, are affected too.")
                .add_evidence(METRIC, remaining, limit)
                .add_step("Renew it, and check the other clients' certificates.");
        }
    }
}
