//! The answers of replicas are those of one list, and respect real time. Together, that is linearizability.

use std::collections::BTreeMap;

use super::{Checked, broken};
use crate::{
    history::LedgerCall,
    ledger::{Request, View, chain},
};

/// Checks all calls against the last list, which was read after all others. The calls are in the order of their ends.
pub fn linearizable(calls: &[LedgerCall]) -> Checked {
    let answered = || {
        calls
            .iter()
            .filter_map(|call| Some((call, call.answer.as_ref().ok()?)))
    };
    let Some((last, View { numbers, .. })) =
        answered().rfind(|(call, _)| call.request == Request::List)
    else {
        return broken(
            "ledger: no member has listed it",
            Default::default(),
            String::new(),
        );
    };
    let mut hashes = vec![0];
    let mut places = BTreeMap::new();
    for (place, number) in numbers.iter().enumerate() {
        hashes.push(chain(hashes[place], *number));
        if let Some(first) = places.insert(*number, place) {
            let evidence = format!("{number} is at the places {first} and {place}");
            return broken(
                "ledger: a command is applied twice",
                last.time.end,
                evidence,
            );
        }
    }
    for call in calls {
        let place = match call.request {
            Request::Append { number, .. } => Some(places.get(&number)),
            _ => None,
        };
        let rule = match (&call.answer, place) {
            (Ok(_), Some(None)) => "ledger: an acknowledged command is lost",
            (Ok(view), Some(Some(place))) if place + 1 != view.length => {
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
        return broken(rule, call.time.end, call.to_string());
    }
    // The calls that were the first to tell of a length.
    let mut news: Vec<(&LedgerCall, usize)> = Vec::new();
    for (call, view) in answered() {
        let found = view.length - usize::from(matches!(call.request, Request::Append { .. }));
        if let Some((earlier, length)) = news
            .iter()
            .rfind(|(earlier, _)| earlier.time.end < call.time.start)
            && found < *length
            && call.request != Request::ReadLocal
        {
            return broken(
                "real time: an answer is older than one before it",
                call.time.end,
                format!("{earlier}\n{call}"),
            );
        }
        if news.last().is_none_or(|(_, length)| *length < view.length) {
            news.push((call, view.length));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ledger::{Answer, Failure};

    fn seen(numbers: &[u64]) -> Answer {
        let hash = numbers.iter().copied().fold(0, chain);
        Ok(View {
            length: numbers.len(),
            hash,
            numbers: numbers.into(),
        })
    }

    /// The rule that this call breaks, after the append of 7 and before a list of these numbers.
    fn rule(request: Request, answer: Answer, list: &[u64]) -> Option<&'static str> {
        let calls = (0..).zip([
            (append(7), seen(&[7])),
            (request, answer),
            (Request::List, seen(list)),
        ]);
        let calls = calls.map(|(at, (request, answer))| {
            let time = Duration::from_secs(2 * at)..Duration::from_secs(2 * at + 1);
            LedgerCall {
                member: 0,
                time,
                request,
                answer,
            }
        });
        linearizable(&calls.collect::<Vec<_>>())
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
    fn each_rule_finds_its_contradiction() {
        let failed = |may_still_apply| {
            Err(Failure {
                cause: String::new(),
                may_still_apply,
            })
        };
        assert_eq!(rule(append(8), failed(true), &[7, 8]), None);
        assert_eq!(rule(Request::ReadLocal, seen(&[]), &[7]), None);
        for (request, answer, list, words) in [
            (append(8), failed(true), &[7, 8, 8][..], "twice"),
            (append(8), failed(false), &[7, 8], "refused"),
            (append(8), seen(&[7, 8]), &[7], "lost"),
            (append(8), seen(&[7, 8]), &[7, 9, 8], "another place"),
            (Request::Read, seen(&[9]), &[7], "another list"),
            (Request::Read, seen(&[]), &[7], "real time"),
        ] {
            assert!(
                rule(request, answer, list).is_some_and(|rule| rule.contains(words)),
                "{words}"
            );
        }
    }
}
