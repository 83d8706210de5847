//! The exported metrics have the names, types, labels and buckets of etcd.

use std::sync::Arc;

use crate::common::{
    self, message,
    raw::{RawConnection, open_stream, request},
};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use transport_core::{MemberId, raftpb::MessageType};
use transport_http::{
    ProcessError, SharedRecorder, SnapDir, Transport, TransportConfig, histogram_buckets,
};

#[tokio::test]
async fn scraped_metric_names_match_etcd() {
    let mut builder = PrometheusBuilder::new();
    for (name, buckets) in histogram_buckets() {
        builder = builder
            .set_buckets_for_metric(Matcher::Full(name.to_owned()), &buckets)
            .unwrap();
    }
    let recorder = builder.build_recorder();
    let scrape = recorder.handle();
    let recorder = SharedRecorder::new(recorder);
    let mut config = TransportConfig::new(MemberId(0xa), common::CLUSTER);
    config.recorder = recorder.clone();
    let member = common::Member::start(1).await;
    let transport = Transport::start(config, Arc::clone(&member.raft)).unwrap();
    transport
        .add_peer(MemberId(0xb), &["http://127.0.0.1:1".to_owned()])
        .unwrap();
    let _sink = SnapDir::new(std::env::temp_dir(), &recorder);
    let text = scrape.render();
    for (name, kind, series) in [
        (
            "etcd_network_active_peers",
            "gauge",
            "etcd_network_active_peers{Local=\"a\",Remote=\"b\"} 0",
        ),
        (
            "etcd_network_disconnected_peers_total",
            "counter",
            "{Local=\"a\",Remote=\"b\"} 0",
        ),
        (
            "etcd_network_peer_sent_bytes_total",
            "counter",
            "etcd_network_peer_sent_bytes_total{To=\"b\"} 0",
        ),
        (
            "etcd_network_peer_received_bytes_total",
            "counter",
            "_total{From=\"0\"} 0",
        ),
        (
            "etcd_network_peer_sent_failures_total",
            "counter",
            "_failures_total{To=\"b\"} ",
        ),
        (
            "etcd_network_peer_received_failures_total",
            "counter",
            "_failures_total{From=\"b\"} 0",
        ),
    ] {
        assert!(
            text.contains(&format!("# TYPE {name} {kind}\n")),
            "{name} in\n{text}"
        );
        assert!(text.contains(series), "{series} in\n{text}");
    }
    for alert_series in [
        "rafthttp_dropped_messages_total{Remote=\"b\",queue=\"streamMsg\",reason=\"bulk_full\"} 0",
        "rafthttp_reconnects_total{Remote=\"b\",stream=\"streamMsg\",cause=\"silent\"} 0",
        "rafthttp_handshake_failures_total{side=\"accept\",cause=\"expired\"} 0",
    ] {
        assert!(text.contains(alert_series), "{alert_series} in\n{text}");
    }
    // The series of a removed peer disappear, and reappear with their old counts when it is added again.
    let stale_series = transport.stale_series();
    assert_eq!(stale_series.strip(text.clone()), text);
    transport.remove_peer(MemberId(0xb));
    common::with_timeout("its last task to end", async {
        while stale_series.strip(scrape.render()).contains("\"b\"") {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(stale_series.strip(scrape.render()).contains("{From=\"0\"}"));
    transport
        .add_peer(MemberId(0xb), &["http://127.0.0.1:1".to_owned()])
        .unwrap();
    assert!(stale_series.strip(scrape.render()).contains("Remote=\"b\""));
    transport.stop().await;
    member.stop().await;
}

/// Starts a member whose raft rejects all messages.
async fn rejecting_member() -> common::Member {
    let member = common::Member::start(1).await;
    *member.raft.process_result.lock().unwrap() = Err(ProcessError::Dropped("no".to_owned()));
    member
}

#[tokio::test]
async fn dropped_posts_are_counted_by_reason() {
    let member = rejecting_member().await;
    for (kind, status, reason) in [
        (0, 204, "local_type"),
        (99, 204, "unknown_type"),
        (14, 500, "refused"),
    ] {
        let mut raw = RawConnection::connect(member.address).await;
        raw.write(request("POST", "/raft", &[("Content-Length", "2")]))
            .await;
        raw.write([8, kind]).await;
        assert_eq!(raw.read_head().await.unwrap().status(), status, "{reason}");
        let dropped_metric =
            format!("rafthttp_dropped_messages_total{{Remote=unknown,queue=post,reason={reason}}}");
        assert_eq!(member.recorder.value(&dropped_metric), 1.0, "{reason}");
    }
    let rejected_metric = "rafthttp_refused_requests_total{endpoint=message,cause=raft}";
    assert_eq!(member.recorder.value(rejected_metric), 1.0);
    let (_, head) = open_stream(member.address, "message", 2, 1).await;
    assert_eq!(head.status(), 404);
    let rejected_metric = "rafthttp_refused_requests_total{endpoint=stream,cause=sender_not_found}";
    assert_eq!(member.recorder.value(rejected_metric), 1.0);
    member.stop().await;
}

#[tokio::test]
async fn stream_messages_that_raft_rejects_are_counted() {
    let (a, b) = common::start_pair().await;
    *b.raft.process_result.lock().unwrap() = Err(ProcessError::Dropped("no".to_owned()));
    let dropped_metric = "rafthttp_dropped_messages_total{Remote=1,queue=receive,reason=refused}";
    (a.transport).send(vec![message(MessageType::TimeoutNow, 1, 2)]);
    b.wait_for_metric(dropped_metric, 1.0).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn stream_reconnects_and_flushes_are_counted_by_cause() {
    let (a, b) = common::start_pair().await;
    let drained_metric = "rafthttp_flushes_total{stream=streamMsg,cause=drained}";
    let heartbeat_metric = "rafthttp_flushes_total{stream=streamMsg,cause=heartbeat}";
    assert_eq!(a.metric(drained_metric), 0.0);
    assert!(a.metric(heartbeat_metric) >= 1.0, "with the headers");
    (a.transport).send(vec![message(MessageType::TimeoutNow, 1, 2)]);
    a.wait_for_metric(drained_metric, 1.0).await;
    let queue_wait_metric = "rafthttp_queue_wait_seconds{queue=streamMsg}";
    assert_eq!(a.metric(queue_wait_metric), 1.0);
    // The stream ends with a complete response, and the peer stays removed.
    b.stop().await;
    let reconnects = "rafthttp_reconnects_total{Remote=2,stream=streamMsg,cause=ended}";
    a.wait_for_metric(reconnects, 1.0).await;
    let dial_failures_metric =
        "rafthttp_dial_failures_total{Remote=2,stream=streamMsg,cause=connect}";
    a.recorder
        .wait_until(dial_failures_metric, |dials| dials >= 1.0)
        .await;
    a.stop().await;
}

#[test]
fn histogram_buckets_match_etcd() {
    let buckets = histogram_buckets();
    let buckets_for = |name: &str| {
        &buckets
            .iter()
            .find(|(metric_name, _)| *metric_name == name)
            .unwrap()
            .1
    };
    let round_trip = buckets_for("etcd_network_peer_round_trip_time_seconds");
    assert_eq!(
        (round_trip.len(), round_trip[0], round_trip[15]),
        (16, 0.0001, 3.2768)
    );
    for name in [
        "etcd_network_snapshot_send_total_duration_seconds",
        "etcd_network_snapshot_receive_total_duration_seconds",
        "etcd_snap_db_save_total_duration_seconds",
    ] {
        assert_eq!(
            (
                buckets_for(name).len(),
                buckets_for(name)[0],
                buckets_for(name)[9]
            ),
            (10, 0.1, 51.2),
            "{name}"
        );
    }
    let fsync = buckets_for("etcd_snap_db_fsync_duration_seconds");
    assert_eq!((fsync.len(), fsync[0], fsync[13]), (14, 0.001, 8.192));
}

#[tokio::test]
async fn the_default_recorder_is_the_global_one() {
    let recorder = testkit::recorder::TestRecorder::default();
    let (transport, _events) = metrics::with_local_recorder(&recorder, || {
        let config = TransportConfig::new(MemberId(1), common::CLUSTER);
        let transport_and_events = Transport::start_with_events(config).unwrap();
        let urls = ["http://127.0.0.1:1".to_owned()];
        transport_and_events.0.add_peer(MemberId(2), &urls).unwrap();
        transport_and_events
    });
    let name = "etcd_network_active_peers{Local=1,Remote=2}";
    assert!(
        recorder
            .names()
            .iter()
            .any(|metric_name| metric_name == name)
    );
    transport.stop().await;
}
