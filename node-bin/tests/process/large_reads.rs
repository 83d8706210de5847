//! Responses that are far larger than the memory that a member needs for them.

use serde_json::{Value, json};
use testkit::http_client::Response;

use crate::member::{MemberProcess, send};

const KEYS: usize = 20;
const VALUE_BYTES: usize = 99_000;

fn filled(data: &tempfile::TempDir) -> MemberProcess {
    let member = MemberProcess::alone(data.path(), &["--max-txn-ops=2000"]);
    for key in 0..KEYS {
        let put = json!({"key": name(key), "value": "dnZ2".repeat(VALUE_BYTES / 3)});
        assert_eq!(post(&member, "/v3/kv/put", &put).status, 200);
    }
    member
}

/// The most memory that the member has had, in bytes.
#[cfg(target_os = "linux")]
fn peak(member: &MemberProcess) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
    kib.parse::<usize>().unwrap() << 10
}

/// The bytes 0, 0 and `key`, in base64.
fn name(key: usize) -> String {
    format!("AAA{}", char::from(b'A' + key as u8))
}

fn all() -> Value {
    json!({"key": name(0), "range_end": name(KEYS)})
}

fn post(member: &MemberProcess, path: &str, request: &Value) -> Response {
    send(member.ports.client, "POST", path, &[], &request.to_string())
}

#[test]
fn the_gateway_sends_a_long_response_as_one_document() {
    let data = tempfile::tempdir().unwrap();
    let member = filled(&data);
    let document = |path, request: Value| -> Value {
        let mut response = post(&member, path, &request);
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["content-type"], "application/json");
        serde_json::from_str(&response.text()).unwrap()
    };
    let one = |key| json!({"key": name(key)});
    let records: Vec<Value> = (0..KEYS)
        .map(|key| document("/v3/kv/range", one(key))["kvs"][0].take())
        .collect();
    let range = document("/v3/kv/range", all());
    assert!(range["kvs"] == json!(records) && range["count"] == "20");
    let mut delete = all();
    delete["prev_kv"] = true.into();
    let ops = json!([{"request_range": all()}, {"request_delete_range": delete}, {"request_range": all()}]);
    let txn = document("/v3/kv/txn", json!({"success": ops}));
    assert_eq!(txn["header"]["member_id"], range["header"]["member_id"]);
    let results = &txn["responses"];
    assert!(results[0]["response_range"]["kvs"] == json!(records));
    assert!(results[1]["response_delete_range"]["prev_kvs"] == json!(records));
    assert_eq!(results[2]["response_range"]["kvs"], Value::Null);
}

#[test]
#[cfg(target_os = "linux")]
fn the_memory_of_a_member_does_not_follow_the_length_of_a_response() {
    use testkit::request::{self, op};

    let data = tempfile::tempdir().unwrap();
    let member = filled(&data);
    let before = peak(&member);
    let reads = json!({"success": vec![json!({"request_range": all()}); 40]});
    let mut response = post(&member, "/v3/kv/txn", &reads);
    let chunks = std::iter::from_fn(|| response.chunk());
    let length: usize = chunks.map(|chunk| chunk.len()).sum();
    assert!(length > 40 * KEYS * VALUE_BYTES);

    let read = request::range("\0", "\x01");
    let mut success = vec![op(read); 1500];
    success.push(op(request::put("written", "")));
    let revision = member.revision();
    let request = request::txn(success);
    let refused = member.call(request);
    assert_eq!(refused.unwrap_err().code(), tonic::Code::ResourceExhausted);
    assert_eq!(member.revision(), revision + 1);
    let grown = peak(&member) - before;
    // The records, the message and its JSON would take more than twice this length.
    assert!(grown < length, "{grown}");
}
