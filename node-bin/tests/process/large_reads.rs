//! Tests of responses that are far larger than the memory that a member needs to serve them.

use serde_json::{Value, json};
use testkit::http_client::Response;

use crate::member::{MemberProcess, send};

const KEY_COUNT: usize = 20;
const VALUE_BYTES: usize = 99_000;

fn populated_member(data_dir: &tempfile::TempDir) -> MemberProcess {
    let member = MemberProcess::start_single(data_dir.path(), &["--max-txn-ops=2000"]);
    for key in 0..KEY_COUNT {
        let put = json!({"key": encoded_key(key), "value": "dnZ2".repeat(VALUE_BYTES / 3)});
        assert_eq!(post(&member, "/v3/kv/put", &put).status, 200);
    }
    member
}

/// Returns the member's peak resident memory, in bytes.
#[cfg(target_os = "linux")]
fn peak_memory(member: &MemberProcess) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
    kib.parse::<usize>().unwrap() << 10
}

/// The bytes 0, 0 and `key`, in base64.
fn encoded_key(key: usize) -> String {
    format!("AAA{}", char::from(b'A' + key as u8))
}

fn range_all_keys() -> Value {
    json!({"key": encoded_key(0), "range_end": encoded_key(KEY_COUNT)})
}

fn post(member: &MemberProcess, path: &str, request: &Value) -> Response {
    send(member.ports.client, "POST", path, &[], &request.to_string())
}

#[test]
fn the_gateway_sends_a_long_response_as_one_document() {
    let data_dir = tempfile::tempdir().unwrap();
    let member = populated_member(&data_dir);
    let document = |path, request: Value| -> Value {
        let mut response = post(&member, path, &request);
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["content-type"], "application/json");
        serde_json::from_str(&response.text()).unwrap()
    };
    let single_key = |key| json!({"key": encoded_key(key)});
    let records: Vec<Value> = (0..KEY_COUNT)
        .map(|key| document("/v3/kv/range", single_key(key))["kvs"][0].take())
        .collect();
    let range = document("/v3/kv/range", range_all_keys());
    assert!(range["kvs"] == json!(records) && range["count"] == "20");
    let mut delete = range_all_keys();
    delete["prev_kv"] = true.into();
    let ops = json!([{"request_range": range_all_keys()}, {"request_delete_range": delete}, {"request_range": range_all_keys()}]);
    let txn = document("/v3/kv/txn", json!({"success": ops}));
    assert_eq!(txn["header"]["member_id"], range["header"]["member_id"]);
    let results = &txn["responses"];
    assert!(results[0]["response_range"]["kvs"] == json!(records));
    assert!(results[1]["response_delete_range"]["prev_kvs"] == json!(records));
    assert_eq!(results[2]["response_range"]["kvs"], Value::Null);
}

#[test]
#[cfg(target_os = "linux")]
fn memory_use_does_not_grow_with_response_size() {
    use testkit::request::{self, op};

    let data_dir = tempfile::tempdir().unwrap();
    let member = populated_member(&data_dir);
    let before = peak_memory(&member);
    let reads = json!({"success": vec![json!({"request_range": range_all_keys()}); 40]});
    let mut response = post(&member, "/v3/kv/txn", &reads);
    let length = std::io::copy(&mut response.body, &mut std::io::sink()).unwrap() as usize;
    assert!(length > 40 * KEY_COUNT * VALUE_BYTES);

    let read = request::range("\0", "\x01");
    let mut success = vec![op(read); 1500];
    success.push(op(request::put("written", "")));
    let revision = member.revision();
    let request = request::txn(success);
    let result = member.call(request);
    assert_eq!(result.unwrap_err().code(), tonic::Code::ResourceExhausted);
    assert_eq!(member.revision(), revision + 1);
    let growth = peak_memory(&member) - before;
    // The records, the message and its JSON would take more than twice this length.
    assert!(growth < length, "{growth}");
}
