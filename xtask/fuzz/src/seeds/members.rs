//! Seeds for the members file, and for what members report about themselves.

use serde_json::{Value, json};

/// A members file with every kind of separator and host.
pub const LIST: &str = "\u{feff}# Members\r\n b = https://b.example:2380, # rack 2\r\
    a=HTTP://10.0.0.1:2380,a=http://[::1]:2380\nc=unix://c:1\n";

/// A `/metrics` response with sums, states, histograms and per-peer series.
pub const METRICS: &str = r#"# TYPE etcd_server_has_leader gauge
etcd_server_has_leader 1
etcd_server_id{server_id="a1"} 1
etcd_server_version{server_version="3.6.0"} 1
etcd_server_quota_backend_bytes 2.147483648e+09
etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="a1"} 1
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.001"} 3
etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 4
etcd_network_peer_round_trip_time_seconds_sum{To="b2"} 0.5
etcd_network_active_peers{Local="a1",Remote="b2"} 1
rafthttp_dropped_messages_total{To="b2",queue="pipeline",reason="full"} 2
raft_node_trouble{cause="a \"quoted\" cause"} 1
node_bin_members_file_blocked{reason="unreachable",member="b"} 1
"#;

/// A status report in each state.
pub fn reports() -> Vec<(String, Vec<u8>)> {
    let members = json!([
        {"id": 2, "name": "<a>", "peerURLs": ["http://a:1"], "clientURLs": ["http://a:2"]},
        {"id": 3, "peerURLs": null, "isLearner": true},
    ]);
    let running = json!({
        "cluster": 1, "id": 2, "leader": 2, "members": members, "unheard": [3],
        "is_healthy": true, "is_admitted": true, "is_verified": false, "is_pristine": false,
        "has_removed_asker": false, "has_dropped_asker": false, "is_confirmed_leader": true,
        "database_bytes": 4096, "membership_index": 5, "is_unopposed": true, "conflicts": {"http://b:1": 9},
    });
    let states = [
        json!("waiting"),
        json!({"empty": {"first": "a", "restores": false, "has_root_password": true}}),
        json!({"joining": {"cluster": 1, "id": u64::MAX, "is_healing": true}}),
        json!({"running": running}),
    ];
    let seed = |(number, state): (usize, Value)| {
        let report = json!({"name": "a", "urls": ["http://a:1"], "list": "digest", "state": state});
        (format!("state-{number}"), report.to_string().into_bytes())
    };
    states.into_iter().enumerate().map(seed).collect()
}
