//! `txn`: reads comparisons and requests, and runs them as one transaction.

use std::io::{self, BufRead};

use kvstore::pb::etcdserverpb::{
    Compare, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use node_cli::quotes::{unquoted, words};

use super::{Context, Failure, Outcome, given, keys, options::Switch, print};

pub(crate) async fn txn(cx: Context) -> Outcome {
    let head = |text: &str| match cx.given.is(Switch::Interactive) {
        true => print(format!("{text}\n")),
        false => Ok(()),
    };
    head("compares:")?;
    let compare = part(comparison)?;
    head("success requests (get, put, del):")?;
    let success = part(request)?;
    head("failure requests (get, put, del):")?;
    let failure = part(request)?;
    let txn = TxnRequest {
        compare,
        success,
        failure,
    };
    let is_hex = cx.is_hex;
    cx.call(txn, |done| text(done, is_hex)).await
}

/// Parses lines up to the next blank line.
fn part<T>(parse: impl Fn(&str) -> Outcome<T>) -> Outcome<Vec<T>> {
    let mut parsed = Vec::new();
    loop {
        let mut line = String::new();
        let read = io::stdin().lock().read_line(&mut line);
        read.map_err(|error| Failure::input(error.to_string()))?;
        if !line.ends_with('\n') {
            return Err(Failure::input("EOF"));
        }
        match line.trim() {
            "" => return Ok(parsed),
            line => parsed.push(parse(line)?),
        }
    }
}

/// Parses `mod("key") > "0"`.
fn comparison(line: &str) -> Outcome<Compare> {
    let malformed = |why: &str| Failure::input(format!("malformed comparison: {line}{why}"));
    let parts = || {
        let (target, rest) = line.split_once('(')?;
        let (key, rest) = unquoted(rest)?;
        let (relation, rest) = rest.strip_prefix(')')?.trim_start().split_once(' ')?;
        let (value, _) = unquoted(rest.trim_start())?;
        Some((target, key, relation, value))
    };
    let (target, key, relation, value) = parts().ok_or_else(|| malformed(""))?;
    let result = match relation {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(malformed(&format!(" (unknown relation {relation})"))),
    };
    let number = |radix| {
        let number = std::str::from_utf8(&value).ok();
        let number = number.and_then(|text| i64::from_str_radix(text, radix).ok());
        number.ok_or_else(|| Failure::input(format!("invalid txn compare request: {line}")))
    };
    let (target, union) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        _ => return Err(malformed(&format!(" (unknown target {target})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Parses a request, which uses the same arguments and options as on the command line.
fn request(line: &str) -> Outcome<RequestOp> {
    let invalid = || Failure::input(format!("invalid txn request: {line}"));
    let words = words(line).ok_or_else(invalid)?;
    let (name, given) = given(words).map_err(|_| invalid())?;
    let request = match name {
        "get" => Request::RequestRange(keys::range(&given)?),
        "put" => Request::RequestPut(keys::put_request(&given)?),
        "del" => Request::RequestDeleteRange(keys::deletion(&given)?),
        _ => return Err(invalid()),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

fn text(done: &TxnResponse, is_hex: bool) -> Vec<u8> {
    let mut text = Vec::from(if done.succeeded {
        "SUCCESS\n"
    } else {
        "FAILURE\n"
    });
    for response in &done.responses {
        text.push(b'\n');
        text.extend(match &response.response {
            Some(Response::ResponseRange(found)) => keys::pairs(&found.kvs, is_hex, false),
            Some(Response::ResponsePut(done)) => keys::put_text(done, is_hex),
            Some(Response::ResponseDeleteRange(done)) => keys::deleted_text(done, is_hex),
            // `request` never produces a nested transaction.
            Some(Response::ResponseTxn(_)) | None => Vec::new(),
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_those_of_etcdctl() {
        let parsed = comparison(r#"mod("a\"b") > "7""#).unwrap();
        assert_eq!((parsed.result, parsed.target), (1, 2));
        assert_eq!(
            (&*parsed.key, parsed.target_union),
            (&b"a\"b"[..], Some(TargetUnion::ModRevision(7)))
        );
        let lease = comparison(r#"lease("k") = "1f""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(0x1f)));
        for (line, reason) in [
            (
                r#"foo("k") = "1""#,
                r#"malformed comparison: foo("k") = "1" (unknown target foo)"#,
            ),
            (
                r#"mod("k") = "x""#,
                r#"invalid txn compare request: mod("k") = "x""#,
            ),
            (r#"mod(k) = "1""#, r#"malformed comparison: mod(k) = "1""#),
        ] {
            assert_eq!(comparison(line).unwrap_err().text, reason);
        }
    }

    #[test]
    fn requests_are_command_lines() {
        let put = request(r#"put k "a \"b\" c" --lease=1234"#)
            .unwrap()
            .request;
        let Some(Request::RequestPut(put)) = put else {
            panic!("{put:?}")
        };
        assert_eq!((&*put.value, put.lease), (&b"a \"b\" c"[..], 0x1234));
        let get = request("get 'a b' --prefix").unwrap().request;
        let Some(Request::RequestRange(get)) = get else {
            panic!("{get:?}")
        };
        assert_eq!((&*get.key, &*get.range_end), (&b"a b"[..], &b"a c"[..]));
        assert!(request("member list").is_err());
    }
}
