//! Checks that replicas' responses are consistent with a single list and respect real-time order. Together, that is
//! linearizability.

use std::collections::BTreeMap;

use super::{CheckResult, report_violation};
use crate::{
    history::LedgerRpc,
    ledger::{Request, View, chain_hash},
};

/// Checks all RPCs against the final list, which was read after all others. The RPCs must be sorted by completion time.
pub fn check_linearizable(rpcs: &[LedgerRpc]) -> CheckResult {
    let successful_rpcs = || {
        rpcs.iter()
            .filter_map(|rpc| Some((rpc, rpc.response.as_ref().ok()?)))
    };
    let Some((last, View { numbers, .. })) =
        successful_rpcs().rfind(|(rpc, _)| rpc.request == Request::List)
    else {
        return report_violation(
            "ledger: no member has listed it",
            Default::default(),
            String::new(),
        );
    };
    let mut hashes = vec![0];
    let mut positions = BTreeMap::new();
    for (position, number) in numbers.iter().enumerate() {
        hashes.push(chain_hash(hashes[position], *number));
        if let Some(first) = positions.insert(*number, position) {
            let evidence = format!("{number} is at the places {first} and {position}");
            return report_violation(
                "ledger: a command is applied twice",
                last.time.end,
                evidence,
            );
        }
    }
    for rpc in rpcs {
        let position = match rpc.request {
            Request::Append { number, .. } => Some(positions.get(&number)),
            _ => None,
        };
        let rule = match (&rpc.response, position) {
            (Ok(_), Some(None)) => "ledger: an acknowledged command is lost",
            (Ok(view), Some(Some(position))) if position + 1 != view.length => {
                "ledger: a command has another place"
            }
            (Ok(view), _) if hashes.get(view.length) != Some(&view.hash) => {
                "ledger: an answer is of another list"
            }
            (Err(failure), Some(Some(_))) if !failure.may_still_apply => {
                "ledger: a refused command is applied"
            }
            _ => continue,
        };
        return report_violation(rule, rpc.time.end, rpc.to_string());
    }
    // The RPCs that were the first to report a length.
    let mut first_reports: Vec<(&LedgerRpc, usize)> = Vec::new();
    for (rpc, view) in successful_rpcs() {
        let prior_length = view.length - usize::from(matches!(rpc.request, Request::Append { .. }));
        if let Some((earlier, length)) = first_reports
            .iter()
            .rfind(|(earlier, _)| earlier.time.end < rpc.time.start)
            && prior_length < *length
            && rpc.request != Request::ReadLocal
        {
            return report_violation(
                "real time: an answer is older than one before it",
                rpc.time.end,
                format!("{earlier}\n{rpc}"),
            );
        }
        if first_reports
            .last()
            .is_none_or(|(_, length)| *length < view.length)
        {
            first_reports.push((rpc, view.length));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ledger::{Failure, Response};

    fn view_of(numbers: &[u64]) -> Response {
        let hash = numbers.iter().copied().fold(0, chain_hash);
        Ok(View {
            length: numbers.len(),
            hash,
            numbers: numbers.into(),
        })
    }

    /// Returns the rule that this RPC violates, if it runs after an append of 7 and before a listing that returns
    /// `list`.
    fn violated_rule(request: Request, response: Response, list: &[u64]) -> Option<&'static str> {
        let rpcs = (0..).zip([
            (append(7), view_of(&[7])),
            (request, response),
            (Request::List, view_of(list)),
        ]);
        let rpcs = rpcs.map(|(i, (request, response))| {
            let time = Duration::from_secs(2 * i)..Duration::from_secs(2 * i + 1);
            LedgerRpc {
                member: 0,
                time,
                request,
                response,
            }
        });
        check_linearizable(&rpcs.collect::<Vec<_>>())
            .err()
            .map(|violation| violation.rule)
    }

    fn append(number: u64) -> Request {
        Request::Append {
            number,
            bytes: 0,
            has_token: false,
        }
    }

    #[test]
    fn duplicate_lost_and_reordered_appends_and_stale_reads_are_detected() {
        let failure = |may_still_apply| {
            Err(Failure {
                cause: String::new(),
                may_still_apply,
            })
        };
        assert_eq!(violated_rule(append(8), failure(true), &[7, 8]), None);
        assert_eq!(violated_rule(Request::ReadLocal, view_of(&[]), &[7]), None);
        for (request, response, list, expected) in [
            (append(8), failure(true), &[7, 8, 8][..], "twice"),
            (append(8), failure(false), &[7, 8], "refused"),
            (append(8), view_of(&[7, 8]), &[7], "lost"),
            (append(8), view_of(&[7, 8]), &[7, 9, 8], "another place"),
            (Request::Read, view_of(&[9]), &[7], "another list"),
            (Request::Read, view_of(&[]), &[7], "real time"),
        ] {
            assert!(
                violated_rule(request, response, list).is_some_and(|rule| rule.contains(expected)),
                "{expected}"
            );
        }
    }
}
