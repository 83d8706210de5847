# Prometheus alerting rules that supplement those of the etcd mixin. They expect a job with "etcd" in its name.
# As in the mixin, targets belong to the same cluster if their labels differ only in `instance` and `pod`.
# The thresholds match those of `etcdctl doctor`. Rules that use no rafthttp_, raft_node_, kvstore_ or node_bin_ metric
# also work for etcd members. Each `runbook_url` is the path of a page in the node-bin repository.
groups:
  - name: etcd-layers
    rules:
      - record: instance:etcd_disk_wal_fsync_duration_seconds:p99
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0

      # `increase` ignores the value that a counter has at its first scrape. Some rules below treat that value as recent,
      # except for long-running processes that Prometheus has only just started scraping. This rule lists those processes.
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
          summary: "WAL fsync latency on {{ $labels.instance }} is much higher than on the other members. Check for other processes using its disk."
          runbook_url: node-bin/docs/runbooks/slow-disk.md

      - alert: EtcdStoreBehind
        expr: rate(kvstore_backlog_wait_seconds_sum{job=~".*etcd.*"}[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Writes on {{ $labels.instance }} are blocked on backend commits. Check its disk and run etcdctl doctor --writers."
          runbook_url: node-bin/docs/runbooks/slow-disk.md

      # A member that was added but never started has no streams either, so the remote member must be a scrape target.
      - alert: EtcdOneWayLink
        expr: |
          min without (stream) (rafthttp_stream_attached{job=~".*etcd.*"}) == 0
          and ignoring (instance, pod, Remote) min without (instance, pod) (up) == 1
          and ignoring (instance, pod, server_id) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.*)")
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.Remote }} is running but is not connected to {{ $labels.instance }}. Test the peer URL from that member's machine."
          runbook_url: node-bin/docs/runbooks/peer-connectivity.md

      - alert: EtcdMessagesDropped
        expr: |
          sum without (queue, reason) (
            rate(rafthttp_dropped_messages_total{job=~".*etcd.*", reason=~".*_full|too_long"}[5m])
          ) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping Raft messages exchanged with member {{ $labels.Remote }}. One of the two is overloaded."
          runbook_url: node-bin/docs/runbooks/peer-connectivity.md

      # Members are scraped at different times. Without the offset, members of a busy cluster would always appear to lag.
      - alert: EtcdFollowerBehind
        expr: |
          max without (instance, pod) (etcd_server_proposals_committed_total{job=~".*etcd.*"} offset 1m)
            - ignoring (instance, pod) group_right () etcd_server_proposals_applied_total > 5000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is lagging far behind the other members and may need a snapshot to catch up. Run etcdctl doctor."
          runbook_url: node-bin/docs/runbooks/follower-behind.md

      - alert: EtcdHeartbeatsLate
        expr: rate(etcd_server_heartbeat_send_failures_total{job=~".*etcd.*"}[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The leader {{ $labels.instance }} is sending heartbeats late. Check its disk latency and CPU usage."
          runbook_url: node-bin/docs/runbooks/leader-elections.md

      - alert: EtcdMemberUnwell
        expr: raft_node_trouble{job=~".*etcd.*"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is unhealthy (cause: {{ $labels.cause }}). Run etcdctl doctor."
          runbook_url: node-bin/docs/runbooks/unhealthy-member.md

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
          summary: "TLS handshakes on {{ $labels.instance }} are failing with certificate errors (cause: {{ $labels.cause }}). Its log identifies the remote address."
          runbook_url: node-bin/docs/runbooks/certificate-expired.md

      - alert: EtcdCertificateEnds
        expr: |
          node_bin_certificate_not_after_timestamp_seconds{job=~".*etcd.*"} - time() < clamp_max(
            0.08 * (node_bin_certificate_not_after_timestamp_seconds - node_bin_certificate_not_before_timestamp_seconds),
            365 * 86400
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The --{{ $labels.flag }} certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it."
          runbook_url: node-bin/docs/runbooks/certificate-expired.md

      - alert: EtcdCertificateEnds
        expr: |
          node_bin_certificate_not_after_timestamp_seconds{job=~".*etcd.*"} - time() < clamp_max(
            0.02 * (node_bin_certificate_not_after_timestamp_seconds - node_bin_certificate_not_before_timestamp_seconds),
            30 * 86400
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The --{{ $labels.flag }} certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it."
          runbook_url: node-bin/docs/runbooks/certificate-expired.md

      - alert: EtcdReconnecting
        expr: sum without (stream, cause) (increase(rafthttp_reconnects_total{job=~".*etcd.*"}[10m])) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps losing its connections to member {{ $labels.Remote }}. Either that member is restarting or the network is unstable."
          runbook_url: node-bin/docs/runbooks/peer-connectivity.md

      # Fires only if Prometheus has been scraping the cluster for the full 26 hours.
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
          summary: "No snapshot of {{ $labels.job }} has been saved in 26 hours. Run etcdctl snapshot save."
          runbook_url: node-bin/docs/runbooks/stale-backup.md

      # The series disappears if the member is down or restarts without the backup flags. After a restart, it is 0 until
      # the first base snapshot is stored. A pod that has been replaced may continue under another `instance`.
      - alert: EtcdBackupBehind
        expr: |
          time() - max_over_time(node_bin_backup_covered_timestamp_seconds{job=~".*etcd.*"}[26h]) > 900
          unless ignoring (instance) time() - max_over_time(node_bin_backup_covered_timestamp_seconds{pod!=""}[26h]) <= 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup on {{ $labels.instance }} is missing recent writes. Check that the member is running, and read its log."
          runbook_url: node-bin/docs/runbooks/stale-backup.md

      - alert: EtcdFilesRunOut
        expr: process_open_fds{job=~".*etcd.*"} / process_max_fds > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors. Raise LimitNOFILE."
          runbook_url: node-bin/docs/runbooks/file-descriptors.md

      # Self-healing can finish before the new process is first scraped.
      - alert: EtcdMemberHealed
        expr: |
          sum without (reason) (
            node_bin_heals_total{job=~".*etcd.*"} unless ignoring (reason) time() - process_start_time_seconds > 93600
            or increase(node_bin_heals_total{job=~".*etcd.*"}[26h])
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lost its data and has recovered by replacing itself. Check its disk; no other action is needed."
          runbook_url: node-bin/docs/runbooks/self-healing.md

      - alert: EtcdHealingWaits
        expr: node_bin_heal_step{job=~".*etcd.*"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Self-healing on {{ $labels.instance }} is stuck at step {{ $labels.step }}. Its log gives the reason."
          runbook_url: node-bin/docs/runbooks/self-healing.md

      - alert: EtcdMembersFileDiffers
        expr: node_bin_members_file_differs{job=~".*etcd.*"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The members file on {{ $labels.instance }} is unusable or differs from the cluster's membership. Run etcdctl doctor."
          runbook_url: node-bin/docs/runbooks/members-file-differs.md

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
          summary: "{{ $labels.instance }} is rejecting new keys under {{ $labels.prefix }} because the prefix quota is full. Stop the writer or raise --quota-prefix."
          runbook_url: node-bin/docs/runbooks/prefix-quota.md
