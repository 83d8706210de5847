//! Parses the `/metrics` output of node-bin or etcd into a [`Reading`].
//!
//! Invariant: the size of the reading is bounded for any input. Malformed lines are skipped.

use std::collections::BTreeMap;

use kvstore_pb::key_text::escaped;

use crate::reading::{Alarm, Kind, Link, MAX_ENTRIES, Reading};

/// One sample line in the Prometheus text format.
struct Sample<'a> {
    name: &'a str,
    /// The text between the braces.
    labels: &'a str,
    value: f64,
}

/// Iterates over the samples in `/metrics` output.
fn samples(text: &str) -> impl Iterator<Item = Sample<'_>> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(Sample::parse)
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Sample<'a>> {
        let (name, rest) = line.split_at(line.find(['{', ' '])?);
        let (labels, rest) = match rest.strip_prefix('{') {
            Some(rest) => rest.rsplit_once('}')?,
            None => ("", rest),
        };
        let value = parse_finite(rest.split_whitespace().next()?)?;
        Some(Sample {
            name,
            labels,
            value,
        })
    }

    /// Returns the value of a label, without unescaping it.
    fn label(&self, label_name: &str) -> Option<&'a str> {
        let mut is_escaped = false;
        let mut parts = self.labels.split(move |char| {
            let is_quote = char == '"' && !is_escaped;
            is_escaped = char == '\\' && !is_escaped;
            is_quote
        });
        loop {
            let name = parts.next()?;
            let value = parts.next()?;
            if name.trim_matches([',', '=', ' ']) == label_name {
                return Some(value);
            }
        }
    }
}

/// Decodes the escape sequences in a label value, which stand for a backslash, a quote or a line feed.
fn unescape_label(value: &str) -> String {
    let parts = value.split(r"\\");
    let parts = parts.map(|part| part.replace(r"\n", "\n").replace("\\\"", "\""));
    parts.collect::<Vec<_>>().join(r"\")
}

/// Parses a finite number. JSON cannot represent NaN or infinity.
fn parse_finite(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

impl Reading {
    /// Parses `/metrics` output that was fetched at Unix time `at`. Returns `None` if it does not contain etcd's
    /// metrics.
    pub fn from_metrics(text: &str, at: f64) -> Option<Reading> {
        let mut reading = Reading {
            at,
            kind: Some(Kind::Etcd),
            ..Reading::default()
        };
        reading.add_metrics(text);
        reading.has_leader.map(|_| reading.bounded())
    }

    pub(crate) fn add_metrics(&mut self, text: &str) {
        for sample in samples(text) {
            // Each of the following methods ignores the samples that it does not recognize.
            self.add_sum(&sample);
            self.add_state(&sample);
            self.add_duration(&sample);
            self.add_to_link(&sample);
            self.add_feature(&sample);
        }
    }

    fn add_feature(&mut self, sample: &Sample) -> Option<()> {
        fn entry<'a, T: Default>(
            map: &'a mut BTreeMap<String, T>,
            key: Option<&str>,
        ) -> Option<&'a mut T> {
            let key = key.filter(|key| map.len() < MAX_ENTRIES || map.contains_key(*key))?;
            Some(map.entry(key.into()).or_default())
        }
        let value = sample.value;
        let label = |name| sample.label(name);
        let prefix = || label("prefix").map(|text| escaped(unescape_label(text)));
        match sample.name {
            "etcd_network_peer_received_bytes_total" => {
                *entry(&mut self.received_from, label("From"))? += value
            }
            "node_bin_certificate_not_before_timestamp_seconds" => {
                entry(&mut self.certificates, label("flag"))?.begin = value
            }
            "node_bin_certificate_not_after_timestamp_seconds" => {
                entry(&mut self.certificates, label("flag"))?.end = value
            }
            "node_bin_prefix_bytes" => {
                entry(&mut self.prefixes, prefix().as_deref())?.bytes = value
            }
            "node_bin_prefix_limit_bytes" => {
                entry(&mut self.prefixes, prefix().as_deref())?.limit = Some(value)
            }
            "node_bin_prefix_refusals_total" => {
                entry(&mut self.prefixes, prefix().as_deref())?.refusals = value
            }
            "node_bin_heal_step" => {
                self.can_heal = true;
                self.heal_step = Some(label("step").filter(|_| value > 0.0)?.into());
            }
            "node_bin_members_file_differs" => self.list_differs = Some(value > 0.0),
            "node_bin_members_file_blocked" if value > 0.0 => {
                self.list_blocker =
                    Some([label("reason")?, label("member").unwrap_or_default()].map(Into::into));
            }
            "node_bin_in_flight_refused_total" => self.rejected += value,
            "node_bin_in_flight_waiting" => self.waiting += value,
            "node_bin_in_flight_wait_duration_seconds_sum" => self.waited += value,
            "node_bin_heal_denied" => self.is_heal_denied = value > 0.0,
            "node_bin_heals_total" => self.heals += value,
            "node_bin_backup_covered_timestamp_seconds" => self.backup_covered = Some(value),
            "node_bin_backup_failures_total" if matches!(label("reason")?, "bucket" | "denied") => {
                self.backup_upload_failures += value
            }
            "node_bin_auto_defrag" => self.auto_defrag = Some(value > 0.0),
            "etcd_debugging_mvcc_pending_events_total" => self.pending_events = Some(value),
            "grpc_server_msg_received_total" if label("grpc_method")? == "Watch" => {
                self.watch_requests = Some(value)
            }
            _ => {}
        }
        Some(())
    }

    fn add_sum(&mut self, sample: &Sample) {
        let is_backup = || {
            sample.label("grpc_method") == Some("Snapshot")
                && sample.label("grpc_code") == Some("OK")
        };
        let sum = match sample.name {
            "grpc_server_handled_total" if is_backup() => &mut self.backups,
            "grpc_server_started_total" => &mut self.requests,
            "etcd_server_leader_changes_seen_total" => &mut self.leader_changes,
            "etcd_server_heartbeat_send_failures_total" => &mut self.late_heartbeats,
            "etcd_server_proposals_applied_total" => &mut self.applied,
            "etcd_server_proposals_pending" => &mut self.pending,
            "etcd_server_slow_apply_total" => &mut self.slow_applies,
            "etcd_server_quota_backend_bytes" => &mut self.quota,
            "kvstore_backlog_wait_seconds_sum" => &mut self.store_wait,
            "etcd_mvcc_db_total_size_in_bytes" => &mut self.size,
            "etcd_mvcc_db_total_size_in_use_in_bytes" => &mut self.size_in_use,
            "etcd_debugging_mvcc_keys_total" => &mut self.keys,
            "etcd_debugging_mvcc_current_revision" => &mut self.revision,
            "etcd_debugging_mvcc_compact_revision" => &mut self.compact_revision,
            "etcd_debugging_mvcc_db_compaction_last" => &mut self.compacted,
            "etcd_debugging_mvcc_watcher_total" => &mut self.watchers,
            "etcd_debugging_mvcc_slow_watcher_total" => &mut self.slow_watchers,
            "etcd_debugging_mvcc_events_total" => &mut self.watch_events,
            "etcd_network_peer_received_bytes_total" => &mut self.received_bytes,
            "etcd_network_snapshot_send_inflights_total"
            | "etcd_network_snapshot_receive_inflights_total"
            | "etcd_server_snapshot_apply_in_progress_total" => &mut self.snapshots_in_flight,
            "process_start_time_seconds" => &mut self.started,
            "process_cpu_seconds_total" => &mut self.cpu,
            "process_resident_memory_bytes" => &mut self.memory,
            "process_open_fds" => &mut self.files,
            "process_max_fds" => &mut self.files_max,
            _ => return,
        };
        *sum.get_or_insert(0.0) += sample.value;
    }

    fn add_state(&mut self, sample: &Sample) {
        let is_set = sample.value > 0.0;
        let label = |name| sample.label(name).map(String::from);
        match sample.name {
            "etcd_server_has_leader" => self.has_leader = Some(is_set),
            "etcd_server_is_leader" => self.is_leader = Some(is_set),
            "etcd_server_id" if is_set => self.id = label("server_id"),
            "etcd_server_version" if is_set => self.version = label("server_version"),
            "raft_node_behind" => (self.kind, self.is_behind) = (Some(Kind::NodeBin), is_set),
            "raft_node_trouble" if is_set => self.fault = label("cause"),
            "etcd_debugging_server_alarms" if is_set && self.alarms.len() < MAX_ENTRIES => {
                let alarm = label("server_id").zip(label("alarm_type"));
                self.alarms
                    .extend(alarm.map(|(member, kind)| Alarm { member, kind }));
            }
            _ => {}
        }
    }

    fn add_duration(&mut self, sample: &Sample) -> Option<()> {
        let (name, suffix) = sample.name.split_at(sample.name.rfind('_')?);
        let histogram = match name {
            "etcd_disk_wal_fsync_duration_seconds" => &mut self.fsync,
            "etcd_disk_backend_commit_duration_seconds" => &mut self.commit,
            "etcd_server_apply_duration_seconds" | "etcd_server_range_duration_seconds" => {
                &mut self.work
            }
            "etcd_server_request_duration_seconds" => &mut self.request_time,
            "etcd_network_peer_round_trip_time_seconds" => &mut self.link(sample)?.round_trip,
            _ => return None,
        };
        histogram.add(
            suffix,
            sample.label("le").and_then(parse_finite),
            sample.value,
        );
        Some(())
    }

    fn add_to_link(&mut self, sample: &Sample) -> Option<()> {
        let value = sample.value;
        let count = |counts: &mut BTreeMap<String, f64>, label| {
            if let Some(key) = sample
                .label(label)
                .filter(|_| value > 0.0 && counts.len() < MAX_ENTRIES)
            {
                *counts.entry(key.into()).or_default() += value;
            }
        };
        let is_sent = || sample.label("direction") == Some("send");
        let is_outbound = || {
            matches!(
                sample.label("queue"),
                Some("streamMsg" | "streamMsgAppV2" | "pipeline" | "pipelineMsgApp")
            )
        };
        match sample.name {
            "etcd_network_active_peers" => self.link(sample)?.is_active = value > 0.0,
            "etcd_network_peer_sent_bytes_total" => self.link(sample)?.sent_bytes += value,
            "etcd_network_peer_sent_failures_total" => self.link(sample)?.send_failures += value,
            "etcd_network_snapshot_send_success" => self.link(sample)?.snapshots += value,
            "rafthttp_stream_attached" => {
                *self.link(sample)?.is_attached.get_or_insert(true) &= value > 0.0
            }
            "rafthttp_queue_bytes" if is_outbound() => {
                *self.link(sample)?.queue_bytes.get_or_insert(0.0) += value
            }
            // The unsent bytes of a snapshot count as queued bytes.
            "rafthttp_snapshot_bytes" if is_sent() => {
                *self.link(sample)?.queue_bytes.get_or_insert(0.0) += value
            }
            "rafthttp_snapshot_transferred_bytes" if is_sent() => {
                *self.link(sample)?.queue_bytes.get_or_insert(0.0) -= value
            }
            "rafthttp_dropped_messages_total" if is_outbound() => {
                count(&mut self.link(sample)?.drops, "reason")
            }
            "rafthttp_reconnects_total" => count(&mut self.link(sample)?.reconnects, "cause"),
            "rafthttp_dial_failures_total" => count(&mut self.link(sample)?.dial_failures, "cause"),
            _ => {}
        }
        Some(())
    }

    fn link(&mut self, sample: &Sample) -> Option<&mut Link> {
        let id = sample.label("Remote").or_else(|| sample.label("To"))?;
        let has_capacity = self.links.len() < MAX_ENTRIES || self.links.contains_key(id);
        has_capacity.then(|| self.links.entry(id.into()).or_default())
    }
}
