# Alerts for Prometheus. They add to those of etcd's own mixin, and expect a job with "etcd" in its name.
# As there, the members of one cluster are the targets that differ only in `instance` and `pod`.
# The limits are those of `doctor`. Rules without rafthttp_, raft_node_, kvstore_ and node_bin_ also work for Go's members.
groups:
  - name: etcd-layers
    rules:
      - record: instance:etcd_disk_wal_fsync_duration_seconds:p99
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0

      # `increase` misses what a counter has counted before its first scrape. That is news, unless Prometheus has only just
      # begun to scrape an old process. This lists those.
      - record: instance:process_start_time_seconds:unwatched10m
        expr: time() - process_start_time_seconds{job=~".*etcd.*"} > 600 unless process_start_time_seconds offset 10m

      - alert: EtcdOneDiskSlow
        expr: |
          instance:etcd_disk_wal_fsync_duration_seconds:p99 > 0.01
          and
          instance:etcd_disk_wal_fsync_duration_seconds:p99
            > ignoring (instance, pod) group_left ()
              3 * quantile without (instance, pod) (0.5, instance:etcd_disk_wal_fsync_duration_seconds:p99)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a slower disk than the other members. Look for other programs on it."

      - alert: EtcdStoreBehind
        expr: rate(kvstore_backlog_wait_seconds_sum{job=~".*etcd.*"}[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Writes at {{ $labels.instance }} wait for the database. Check its disk, and run doctor --writers."

      # A member that was added and has not started reads no stream either, so the reader must be among the targets.
      - alert: EtcdOneWayLink
        expr: |
          min without (stream) (rafthttp_stream_attached{job=~".*etcd.*"}) == 0
          and ignoring (instance, pod, Remote) min without (instance, pod) (up) == 1
          and ignoring (instance, pod, server_id) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.*)")
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.Remote }} reads no stream of {{ $labels.instance }}. Try the peer URL from there."

      - alert: EtcdMessagesDropped
        expr: |
          sum without (queue, reason) (
            rate(rafthttp_dropped_messages_total{job=~".*etcd.*", reason=~".*_full|too_long"}[5m])
          ) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops messages on its link with member {{ $labels.Remote }}. One of them is overloaded."

      # Members are scraped at different moments. Without the offset, a busy cluster would always seem to lag.
      - alert: EtcdFollowerBehind
        expr: |
          max without (instance, pod) (etcd_server_proposals_committed_total{job=~".*etcd.*"} offset 1m)
            - ignoring (instance, pod) group_right () etcd_server_proposals_applied_total > 5000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is far behind the others, and may need a whole snapshot. Run doctor."

      - alert: EtcdHeartbeatsLate
        expr: rate(etcd_server_heartbeat_send_failures_total{job=~".*etcd.*"}[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The leader {{ $labels.instance }} sends heartbeats too late. Check its disk and its CPU time."

      - alert: EtcdMemberUnwell
        expr: raft_node_trouble{job=~".*etcd.*"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is unwell: {{ $labels.cause }}. Run doctor."

      - alert: EtcdCertificates
        expr: |
          sum without (side) (
            rafthttp_handshake_failures_total{job=~".*etcd.*", cause=~"expired|revoked|unknown_authority|name"}
              unless rafthttp_handshake_failures_total offset 10m
              unless ignoring (side, cause) instance:process_start_time_seconds:unwatched10m
            or increase(rafthttp_handshake_failures_total{job=~".*etcd.*", cause=~"expired|revoked|unknown_authority|name"}[10m])
          ) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses certificates: {{ $labels.cause }}. Its log names the other side."

      - alert: EtcdCertificateEnds
        expr: |
          node_bin_certificate_not_after_timestamp_seconds{job=~".*etcd.*"} - time() < clamp_max(
            0.08 * (node_bin_certificate_not_after_timestamp_seconds - node_bin_certificate_not_before_timestamp_seconds),
            365 * 86400
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of --{{ $labels.flag }} at {{ $labels.instance }} has {{ $value | humanizeDuration }} left. Renew it."

      - alert: EtcdCertificateEnds
        expr: |
          node_bin_certificate_not_after_timestamp_seconds{job=~".*etcd.*"} - time() < clamp_max(
            0.02 * (node_bin_certificate_not_after_timestamp_seconds - node_bin_certificate_not_before_timestamp_seconds),
            30 * 86400
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The certificate of --{{ $labels.flag }} at {{ $labels.instance }} has {{ $value | humanizeDuration }} left. Renew it."

      - alert: EtcdReconnecting
        expr: sum without (stream, cause) (increase(rafthttp_reconnects_total{job=~".*etcd.*"}[10m])) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps losing its streams from member {{ $labels.Remote }}. That one restarts, or the network breaks them."

      # Prometheus itself must have watched for the whole time.
      - alert: EtcdNoBackup
        expr: |
          sum without (instance, pod, grpc_type, grpc_service, grpc_method, grpc_code) (
            increase(grpc_server_handled_total{job=~".*etcd.*", grpc_method="Snapshot", grpc_code="OK"}[26h])
          ) == 0
          and max without (instance, pod) (time() - process_start_time_seconds) > 93600
          and ignoring (instance, pod, grpc_type, grpc_service, grpc_method, grpc_code)
            grpc_server_handled_total{job=~".*etcd.*", grpc_method="Snapshot", grpc_code="OK"} offset 26h
          unless max without (instance, pod) (node_bin_backup_covered_timestamp_seconds) > time() - 93600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Nobody has saved a snapshot of {{ $labels.job }} for 26 hours. Run etcdctl snapshot save."

      # A member that is down, or has lost its flags, has no such series. After a start it is 0 until the first base is stored.
      - alert: EtcdBackupBehind
        expr: time() - max_over_time(node_bin_backup_covered_timestamp_seconds{job=~".*etcd.*"}[26h]) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup of {{ $labels.instance }} lacks the latest writes. Check that the member runs, and read its log."

      - alert: EtcdFilesRunOut
        expr: process_open_fds{job=~".*etcd.*"} / process_max_fds > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs out of file descriptors. Raise LimitNOFILE."

      # A healing can end before the first scrape of the new process.
      - alert: EtcdMemberHealed
        expr: |
          sum without (reason) (
            node_bin_heals_total{job=~".*etcd.*"} unless ignoring (reason) time() - process_start_time_seconds > 93600
            or increase(node_bin_heals_total{job=~".*etcd.*"}[26h])
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} had lost data, and has replaced itself. Nothing is left to do but to check its disk."

      - alert: EtcdHealingWaits
        expr: node_bin_heal_step{job=~".*etcd.*"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} heals itself, but does not get past the step {{ $labels.step }}. Its log says why."

      - alert: EtcdPrefixFull
        expr: |
          (
            node_bin_prefix_refusals_total{job=~".*etcd.*"}
              unless node_bin_prefix_refusals_total offset 10m
              unless ignoring (prefix) instance:process_start_time_seconds:unwatched10m
            or increase(node_bin_prefix_refusals_total{job=~".*etcd.*"}[10m])
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses new keys below {{ $labels.prefix }}. Stop the writer, or raise --quota-prefix."
