//! Certificates that expire soon. They are judged by the share of their life that is left: one of a day is renewed
//! hours before its end, and a CA needs months.

use crate::{
    cluster::{Cluster, Member},
    details::Lifetime,
    finding::{Level, Notes},
    limits,
    text::time,
};

const METRIC: &str = "seconds until the certificate ends";
/// A released [`Member::certificate_left`] has no begin.
const YEAR: f64 = 365.0 * 86_400.0;

/// Checks the validity period at the time `at`. Returns `None` if the certificate is valid and does not expire soon.
/// Otherwise returns the level, a text such as "ends in 3 days", and `[seconds left, warning threshold]`.
fn judge(lifetime: Lifetime, at: f64) -> Option<(Level, String, [f64; 2])> {
    let (left, life) = (lifetime.end - at, lifetime.end - lifetime.begin);
    let limit = (life * limits::LIFE_SHARE).min(YEAR);
    let urgent = (life * limits::LIFE_SHARE_PROBLEM).min(limits::CERTIFICATE);
    let (is_problem, state) = match left {
        _ if at < lifetime.begin => (
            true,
            format!("begins only in {}", time(lifetime.begin - at)),
        ),
        ..0.0 => (true, format!("ended {} ago", time(-left))),
        _ if left < limit => (left < urgent, format!("ends in {}", time(left))),
        _ => return None,
    };
    Some((Level::problem_if(is_problem), state, [left, limit]))
}

/// What fails without the certificate of this flag, and how it is renewed.
fn explain(flag: &str, member: &Member) -> (&'static str, String) {
    let effect = match flag.starts_with("peer-") {
        true => {
            "The other members need it for each new connection, so after a restart it is cut off."
        }
        false => "Clients need it for each new connection.",
    };
    let step = match flag.strip_suffix("cert-file") {
        Some(begin) => format!(
            "Renew the files of `--{flag}` and `--{begin}key-file`; no restart is needed. With kubeadm: `kubeadm certs \
             renew all`."
        ),
        None => {
            let restart = match member.is_ours() {
                true => "",
                false => " Go's members read it only at a start.",
            };
            format!(
                "Add a new CA to the file of `--{flag}` everywhere, and then issue all certificates from it.{restart}"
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
            let (begin, end) = (context.at + left.min(YEAR) - YEAR, context.at + left);
            all.entry("cert-file".into())
                .or_insert(Lifetime { begin, end });
        }
        for (flag, lifetime) in &all {
            let Some((level, state, [left, limit])) = judge(*lifetime, context.at) else {
                continue;
            };
            let what = match &**flag {
                "trusted-ca-file" => "a CA for clients",
                "peer-trusted-ca-file" => "a CA for peers",
                _ if flag.starts_with("peer-") => "a peer certificate",
                _ => "a certificate",
            };
            let (effect, step) = explain(flag, member);
            notes
                .blame(level, member, &format!("has {what} that {state}"))
                .because(format!(
                    "It is that of `--{flag}`, or one of its issuers. {effect}"
                ))
                .measured(METRIC, left, limit)
                .step(step);
        }
        // The observer sets it when it has seen all that it can.
        member.certificate_left.map(drop)
    });
    for (option, lifetime) in &context.certificates {
        if let Some((level, state, [left, limit])) = judge(*lifetime, context.at) {
            notes
                .found(level, format!("the certificate of `--{option}` {state}"))
                .because("This command uses it. Other clients with the same file, or one of the same age, fail with it.")
                .measured(METRIC, left, limit)
                .step("Renew it, and check the certificates of the other clients.");
        }
    }
}
