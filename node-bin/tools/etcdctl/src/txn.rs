//! `txn`: reads comparisons and requests, and runs them as one transaction.

use std::io::{self, BufRead};

use kvstore::pb::etcdserverpb::{
    Compare, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use node_cli::quotes::{split_words, unquote};

use super::{Context, Failure, Outcome, keys, options::Switch, parse_line, print};

pub(crate) async fn txn(cx: Context) -> Outcome {
    let prompt = |text: &str| {
        if cx.args.is_set(Switch::Interactive) {
            print(format!("{text}\n"))
        } else {
            Ok(())
        }
    };
    prompt("compares:")?;
    let compare = read_section(parse_compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_section(parse_request)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_section(parse_request)?;
    let txn = TxnRequest {
        compare,
        success,
        failure,
    };
    let is_hex = cx.is_hex;
    cx.call(txn, |response| format_response(response, is_hex))
        .await
}

/// Parses lines up to the next blank line.
fn read_section<T>(parse: impl Fn(&str) -> Outcome<T>) -> Outcome<Vec<T>> {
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
fn parse_compare(line: &str) -> Outcome<Compare> {
    let malformed = |detail: &str| Failure::input(format!("malformed comparison: {line}{detail}"));
    let parts = || {
        let (target, rest) = line.split_once('(')?;
        let (key, rest) = unquote(rest)?;
        let (relation, rest) = rest.strip_prefix(')')?.trim_start().split_once(' ')?;
        let (value, _) = unquote(rest.trim_start())?;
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
fn parse_request(line: &str) -> Outcome<RequestOp> {
    let invalid = || Failure::input(format!("invalid txn request: {line}"));
    let tokens = split_words(line).ok_or_else(invalid)?;
    let (name, args) = parse_line(tokens).map_err(|_| invalid())?;
    let request = match name {
        "get" => Request::RequestRange(keys::range_request(&args)?),
        "put" => Request::RequestPut(keys::put_request(&args)?),
        "del" => Request::RequestDeleteRange(keys::delete_request(&args)?),
        _ => return Err(invalid()),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

fn format_response(txn_response: &TxnResponse, is_hex: bool) -> Vec<u8> {
    let mut text = Vec::from(if txn_response.succeeded {
        "SUCCESS\n"
    } else {
        "FAILURE\n"
    });
    for response in &txn_response.responses {
        text.push(b'\n');
        text.extend(match &response.response {
            Some(Response::ResponseRange(range)) => keys::format_kvs(&range.kvs, is_hex, false),
            Some(Response::ResponsePut(put)) => keys::format_put(put, is_hex),
            Some(Response::ResponseDeleteRange(delete)) => keys::format_delete(delete, is_hex),
            // `parse_request` never produces a nested transaction.
            Some(Response::ResponseTxn(_)) | None => Vec::new(),
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_parse_like_upstream_etcdctl() {
        let parsed = parse_compare(r#"mod("a\"b") > "7""#).unwrap();
        assert_eq!((parsed.result, parsed.target), (1, 2));
        assert_eq!(
            (&*parsed.key, parsed.target_union),
            (&b"a\"b"[..], Some(TargetUnion::ModRevision(7)))
        );
        let lease = parse_compare(r#"lease("k") = "1f""#).unwrap();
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
            assert_eq!(parse_compare(line).unwrap_err().message, reason);
        }
    }

    #[test]
    fn requests_parse_like_command_lines() {
        let put = parse_request(r#"put k "a \"b\" c" --lease=1234"#)
            .unwrap()
            .request;
        let Some(Request::RequestPut(put)) = put else {
            panic!("{put:?}")
        };
        assert_eq!((&*put.value, put.lease), (&b"a \"b\" c"[..], 0x1234));
        let get = parse_request("get 'a b' --prefix").unwrap().request;
        let Some(Request::RequestRange(get)) = get else {
            panic!("{get:?}")
        };
        assert_eq!((&*get.key, &*get.range_end), (&b"a b"[..], &b"a c"[..]));
        assert!(parse_request("member list").is_err());
    }
}
