# Tests for `promtool test rules`. In each test, the job "etcd" triggers the alert and "etcd-below" stays just below the threshold.
rule_files: [alerts.yaml]
tests:
  - name: EtcdOneDiskSlow
    interval: 1m
    input_series:
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.002"}', values: 0+0x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="a", le="0.002"}', values: 0+0x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.008"}', values: 0+900x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="a", le="0.008"}', values: 0+995x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="0.016"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="a", le="0.016"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="a", le="+Inf"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="a", le="+Inf"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="b", le="0.002"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="b", le="0.002"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="b", le="+Inf"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="b", le="+Inf"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="c", le="0.002"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="c", le="0.002"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="c", le="+Inf"}', values: 0+1000x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd-below", instance="c", le="+Inf"}', values: 0+1000x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdOneDiskSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdStoreBehind
    interval: 1m
    input_series:
      - { series: 'kvstore_backlog_wait_seconds_sum{job="etcd", instance="a"}', values: 0+7x30 }
      - { series: 'kvstore_backlog_wait_seconds_sum{job="etcd-below", instance="a"}', values: 0+5x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdStoreBehind", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdOneWayLink
    interval: 1m
    input_series:
      - { series: 'rafthttp_stream_attached{job="etcd", instance="a", Remote="2", stream="streamMsg"}', values: 0+0x30 }
      - { series: 'rafthttp_stream_attached{job="etcd-below", instance="a", Remote="2", stream="streamMsg"}', values: 0+0x30 }
      - { series: 'etcd_server_id{job="etcd", instance="b", server_id="2"}', values: 1+0x30 }
      - { series: 'etcd_server_id{job="etcd-below", instance="b", server_id="2"}', values: 1+0x30 }
      # Member 2 was added, and has not started.
      - { series: 'rafthttp_stream_attached{job="etcd-added", instance="a", Remote="2", stream="streamMsg"}', values: 0+0x30 }
      - { series: 'etcd_server_id{job="etcd-added", instance="a", server_id="1"}', values: 1+0x30 }
      - { series: 'up{job="etcd-added", instance="a"}', values: 1+0x30 }
      - { series: 'up{job="etcd", instance="b"}', values: 1+0x30 }
      - { series: 'up{job="etcd-below", instance="b"}', values: 0+0x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdOneWayLink", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdMessagesDropped
    interval: 1m
    input_series:
      - { series: 'rafthttp_dropped_messages_total{job="etcd", instance="a", Remote="2", reason="bulk_full"}', values: 0+1x30 }
      - { series: 'rafthttp_dropped_messages_total{job="etcd-below", instance="a", Remote="2", reason="bulk_full"}', values: 0+0.5x30 }
      - { series: 'rafthttp_dropped_messages_total{job="etcd", instance="a", Remote="2", reason="stopped"}', values: 0+9x30 }
      - { series: 'rafthttp_dropped_messages_total{job="etcd-below", instance="a", Remote="2", reason="stopped"}', values: 0+9x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdMessagesDropped", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdFollowerBehind
    interval: 1m
    input_series:
      - { series: 'etcd_server_proposals_committed_total{job="etcd", instance="b"}', values: 15100+10000x30 }
      - { series: 'etcd_server_proposals_committed_total{job="etcd-below", instance="b"}', values: 14900+10000x30 }
      - { series: 'etcd_server_proposals_applied_total{job="etcd", instance="a"}', values: 0+10000x30 }
      - { series: 'etcd_server_proposals_applied_total{job="etcd-below", instance="a"}', values: 0+10000x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdFollowerBehind", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdHeartbeatsLate
    interval: 1m
    input_series:
      - { series: 'etcd_server_heartbeat_send_failures_total{job="etcd", instance="a"}', values: 0+7x30 }
      - { series: 'etcd_server_heartbeat_send_failures_total{job="etcd-below", instance="a"}', values: 0+5x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdHeartbeatsLate", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdMemberUnwell
    interval: 1m
    input_series:
      - { series: 'raft_node_trouble{job="etcd", instance="a", cause="disk_full"}', values: 0 1 1 1 }
      - { series: 'raft_node_trouble{job="etcd-below", instance="a", cause="disk_full"}', values: 0 0 0 1 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdMemberUnwell", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdCertificates
    interval: 1m
    input_series:
      - { series: 'rafthttp_handshake_failures_total{job="etcd", instance="a", cause="expired"}', values: 0+0.6x30 }
      - { series: 'rafthttp_handshake_failures_total{job="etcd-below", instance="a", cause="expired"}', values: 0+0.4x30 }
      - { series: 'rafthttp_handshake_failures_total{job="etcd", instance="a", cause="closed"}', values: 0+9x30 }
      - { series: 'rafthttp_handshake_failures_total{job="etcd-below", instance="a", cause="closed"}', values: 0+9x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdCertificates", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdReconnecting
    interval: 1m
    input_series:
      - { series: 'rafthttp_reconnects_total{job="etcd", instance="a", Remote="2", cause="silent"}', values: 0+1.1x30 }
      - { series: 'rafthttp_reconnects_total{job="etcd-below", instance="a", Remote="2", cause="silent"}', values: 0+0.9x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdReconnecting", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdNoBackup
    interval: 1m
    input_series:
      - { series: 'grpc_server_handled_total{job="etcd", instance="a", grpc_method="Snapshot", grpc_code="OK"}', values: 0+0x1700 }
      - { series: 'grpc_server_handled_total{job="etcd-below", instance="a", grpc_method="Snapshot", grpc_code="OK"}', values: 0+0x200 1+0x1500 }
      - { series: 'grpc_server_handled_total{job="etcd-continuous", instance="a", grpc_method="Snapshot", grpc_code="OK"}', values: 0+0x1700 }
      - { series: 'process_start_time_seconds{job="etcd-continuous", instance="a"}', values: 0+0x1700 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd-continuous", instance="a"}', values: 0+60x1700 }
      # Prometheus has scraped this old cluster for only three hours.
      - { series: 'grpc_server_handled_total{job="etcd-new", instance="a", grpc_method="Snapshot", grpc_code="OK"}', values: _x1500 9+0x200 }
      - { series: 'process_start_time_seconds{job="etcd-new", instance="a"}', values: _x1500 0+0x200 }
      - { series: 'process_start_time_seconds{job="etcd", instance="a"}', values: 0+0x1700 }
      - { series: 'process_start_time_seconds{job="etcd-below", instance="a"}', values: 0+0x1700 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdNoBackup", alertstate="firing"})
        eval_time: 28h
        exp_samples: [{ labels: '{job="etcd"}', value: 1 }]

  - name: EtcdFilesRunOut
    interval: 1m
    input_series:
      - { series: 'process_open_fds{job="etcd", instance="a"}', values: 81+0x30 }
      - { series: 'process_open_fds{job="etcd-below", instance="a"}', values: 79+0x30 }
      - { series: 'process_max_fds{job="etcd", instance="a"}', values: 100+0x30 }
      - { series: 'process_max_fds{job="etcd-below", instance="a"}', values: 100+0x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdFilesRunOut", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdMemberHealed
    interval: 1m
    input_series:
      - { series: 'node_bin_heals_total{job="etcd", instance="a", reason="empty"}', values: 0+0x5 1+0x25 }
      - { series: 'node_bin_heals_total{job="etcd-below", instance="a", reason="empty"}', values: 0+0x30 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdMemberHealed", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdHealingWaits
    interval: 1m
    input_series:
      - { series: 'node_bin_heal_step{job="etcd", instance="a", step="waiting"}', values: 1+0x30 }
      - { series: 'node_bin_heal_step{job="etcd-below", instance="a", step="waiting"}', values: 0+0x14 1+0x15 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdHealingWaits", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdMembersFileDiffers, but not while the cluster is scaling
    interval: 1m
    input_series:
      - { series: 'node_bin_members_file_differs{job="etcd", instance="a"}', values: 1+0x30 }
      - { series: 'node_bin_members_file_differs{job="etcd-below", instance="a"}', values: 0+0x10 1+0x19 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdMembersFileDiffers", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdPrefixFull
    interval: 1m
    input_series:
      - { series: 'node_bin_prefix_refusals_total{job="etcd", instance="a", prefix="/jobs/"}', values: 0+1x30 }
      - { series: 'node_bin_prefix_refusals_total{job="etcd-below", instance="a", prefix="/jobs/"}', values: 0+1x5 5+0x25 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdPrefixFull", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 1 }]

  - name: EtcdCertificateEnds
    interval: 1m
    input_series:
      # Two days of a year are left, 20 days of a year, and a third of a day.
      - { series: 'node_bin_certificate_not_before_timestamp_seconds{job="etcd", instance="a", flag="peer-cert-file"}', values: -31363200+0x9 }
      - { series: 'node_bin_certificate_not_after_timestamp_seconds{job="etcd", instance="a", flag="peer-cert-file"}', values: 172800+0x9 }
      - { series: 'node_bin_certificate_not_before_timestamp_seconds{job="etcd", instance="b", flag="cert-file"}', values: -29808000+0x9 }
      - { series: 'node_bin_certificate_not_after_timestamp_seconds{job="etcd", instance="b", flag="cert-file"}', values: 1728000+0x9 }
      - { series: 'node_bin_certificate_not_before_timestamp_seconds{job="etcd-below", instance="a", flag="cert-file"}', values: -57600+0x9 }
      - { series: 'node_bin_certificate_not_after_timestamp_seconds{job="etcd-below", instance="a", flag="cert-file"}', values: 28800+0x9 }
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="EtcdCertificateEnds", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="etcd", instance="a"}', value: 2 }, { labels: '{job="etcd", instance="b"}', value: 1 }]

  - name: counters that begin above 0, in a new process and in an old one that Prometheus has just found
    interval: 1m
    input_series:
      - { series: 'process_start_time_seconds{job="etcd", instance="a"}', values: _x10 590+0x20 }
      - { series: 'process_start_time_seconds{job="etcd-below", instance="a"}', values: _x10 -900000+0x20 }
      - { series: 'node_bin_heals_total{job="etcd", instance="a", reason="empty"}', values: _x10 1+0x20 }
      - { series: 'node_bin_heals_total{job="etcd-below", instance="a", reason="empty"}', values: _x10 1+0x20 }
      - { series: 'node_bin_prefix_refusals_total{job="etcd", instance="a", prefix="/jobs/"}', values: _x10 3+0x20 }
      - { series: 'node_bin_prefix_refusals_total{job="etcd-below", instance="a", prefix="/jobs/"}', values: _x10 3+0x20 }
      - { series: 'rafthttp_handshake_failures_total{job="etcd", instance="a", cause="expired"}', values: _x10 9+0x20 }
      - { series: 'rafthttp_handshake_failures_total{job="etcd-below", instance="a", cause="expired"}', values: _x10 9+0x20 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{ labels: '{job="etcd"}', value: 3 }]

  - name: two clusters of one job, of which only "old" has slow disks and a member that is down, and "new" a one-way link
    interval: 1m
    input_series:
      - { series: 'etcd_server_proposals_committed_total{job="etcd", namespace="old", instance="a", pod="p0"}', values: 9000000+60x30 }
      - { series: 'etcd_server_proposals_applied_total{job="etcd", namespace="old", instance="b", pod="p1"}', values: 0+60x30 }
      - { series: 'etcd_server_proposals_committed_total{job="etcd", namespace="new", instance="c", pod="p0"}', values: 0+60x30 }
      - { series: 'etcd_server_proposals_applied_total{job="etcd", namespace="new", instance="d", pod="p1"}', values: 0+60x30 }
      - { series: 'instance:etcd_disk_wal_fsync_duration_seconds:p99{job="etcd", namespace="old", instance="a", pod="p0"}', values: 0.05+0x30 }
      - { series: 'instance:etcd_disk_wal_fsync_duration_seconds:p99{job="etcd", namespace="new", instance="c", pod="p0"}', values: 0.001+0x30 }
      - { series: 'instance:etcd_disk_wal_fsync_duration_seconds:p99{job="etcd", namespace="new", instance="d", pod="p1"}', values: 0.001+0x30 }
      - { series: 'up{job="etcd", namespace="old", instance="a", pod="p0"}', values: 0+0x30 }
      - { series: 'up{job="etcd", namespace="new", instance="d", pod="p1"}', values: 1+0x30 }
      - { series: 'rafthttp_stream_attached{job="etcd", namespace="new", instance="c", pod="p0", Remote="2", stream="streamMsg"}', values: 0+0x30 }
      - { series: 'etcd_server_id{job="etcd", namespace="new", instance="d", pod="p1", server_id="2"}', values: 1+0x30 }
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="EtcdFollowerBehind", namespace="old"}', value: 1 }
          - { labels: '{alertname="EtcdOneWayLink", namespace="new"}', value: 1 }

  - name: EtcdBackupBehind, for a backup that stands still, has vanished or has never begun, but not during a restart
    interval: 1m
    input_series:
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="a"}', values: 0+60x10 600+0x30 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="b"}', values: 0+60x10 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="c"}', values: 0+0x40 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd-below", instance="a"}', values: 0+60x28 0+0x12 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="EtcdBackupBehind", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{job="etcd"}', value: 3 }]

  - name: EtcdBackupBehind, for a replaced pod only if its backup has not resumed
    interval: 1m
    input_series:
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="a", pod="p0"}', values: 0+60x10 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="b", pod="p0"}', values: _x11 660+60x30 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="c", pod="p1"}', values: 0+60x10 }
      - { series: 'node_bin_backup_covered_timestamp_seconds{job="etcd", instance="d", pod="p1"}', values: _x11 0+0x30 }
    promql_expr_test:
      - expr: group by (pod) (ALERTS{alertname="EtcdBackupBehind", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{pod="p1"}', value: 1 }]
