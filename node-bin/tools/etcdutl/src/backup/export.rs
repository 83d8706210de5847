//! `backup export`: writes a snapshot file and prints instructions for using it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use clap::Args;
use kvstore::{bolt::files::with_suffix, pb::etcdserverpb::AlarmType};
use node_backup::{Archive, BackupError, HistoryId, Target};
use node_cli::{
    SUGGESTED_REVISION_BUMP, ToolError, cleanup::Cleanup, larger_revision_bump, output,
    quotes::for_shell,
};
use serde_json::json;

use super::{
    CommandError,
    report::Report,
    times::{format_timestamp, parse_past_time, unix_ms_ago},
};

#[derive(Args)]
pub struct Export {
    /// History to export from, as shown by `backup list` or `backup log`
    history: HistoryId,
    /// Snapshot file to create
    filename: PathBuf,
    /// Export the state just before the entry with this index, as shown by `backup log`
    #[arg(long)]
    before: Option<u64>,
    /// Export the state as of this revision, including later entries that did not change the revision
    #[arg(long)]
    revision: Option<i64>,
    /// Export the state at this time, given as a timestamp (2026-12-29T06:12:00Z) or an age (30m)
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    at: Option<u64>,
    /// Export the latest state in the history
    #[arg(long)]
    end: bool,
}

impl Export {
    pub(super) fn run(&self, archive: &mut Archive) -> Result<Report, CommandError> {
        let target = match (self.before, self.revision, self.at, self.end) {
            (Some(index), None, None, false) => Target::Before(index),
            (None, Some(revision), None, false) => Target::Revision(revision),
            (None, None, Some(time_ms), false) => Target::At(time_ms),
            (None, None, None, true) => Target::End,
            _ => return Err(CommandError::NoTarget),
        };
        let file = Path::new(".").join(&self.filename);
        archive.scratch_dir = file.parent().unwrap_or(&file).into();
        let histories = archive.non_empty_histories()?;
        let history = histories.iter().find(|history| history.id == self.history);
        let history = history.ok_or_else(|| BackupError::NoHistory(self.history.to_string()))?;
        let part_file = with_suffix(&self.filename, ".part");
        let owns_part_file = archive.uses_part_file.clone();
        let cleanup = Cleanup::on_signal(move || {
            if owns_part_file.load(SeqCst) {
                let _ = fs::remove_file(part_file);
            }
        });
        let _cleanup = cleanup.map_err(|error| ToolError::Start(error.to_string()))?;
        let state = archive.export(history, target, &self.filename)?;
        let end = history.end();
        let mut warnings = Vec::new();
        if self.at > Some(end.time_ms) {
            let end = format_timestamp(end.time_ms);
            warnings.push(format!(
                "The history ends at {end}. Any later writes are not in the file."
            ));
        }
        for alarm in &state.alarms {
            let kind =
                AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
            warnings.push(format!(
                "The {kind} alarm is active in this snapshot. After a restore, clear it with `etcdctl alarm disarm`."
            ));
        }
        // Always suggest the same revision bump. A bump computed from the histories would change between exports, and
        // members that are restored with different bumps diverge. The fixed bump can be too small if the cluster has
        // been restored before, so print a warning in that case.
        let max_revision =
            (histories.iter().map(|history| history.end().revision)).fold(state.revision, i64::max);
        if let Some(bump) = larger_revision_bump(max_revision.abs_diff(state.revision)) {
            warnings.push(format!(
                "The backup reaches revision {max_revision}. If clients have seen that revision, restore all members with \
                 --bump-revision {bump} instead of the value in the suggested command."
            ));
        }
        let mut text = format!(
            "Wrote {} ({}): the state after entry {}, at revision {}.\n",
            self.filename.display(),
            output::bytes(state.bytes),
            state.index,
            state.revision
        );
        text.extend(warnings.iter().map(|warning| format!("{warning}\n")));
        let file = for_shell(&file.to_string_lossy());
        let restore = format!(
            "etcdutl snapshot restore {file} --data-dir NEW_DIR --initial-cluster-token restored-{} \
             --bump-revision {SUGGESTED_REVISION_BUMP} --mark-compacted",
            unix_ms_ago(Duration::ZERO),
        );
        text += &format!(
            "\nTo recover deleted keys while the cluster keeps running:\n  etcdctl undelete --prefix PREFIX --from {file}\n\n\
             To roll back the whole cluster, which discards all later writes:\n\
             1. Stop all members, and keep their data directories.\n\
             2. Copy this file to every member. Do not export again: all members need the same file, token and revision bump.\n\
             3. Run this on each member, adding its --name, --initial-advertise-peer-urls and --initial-cluster:\n  {restore}\n"
        );
        let json = json!({
            "file": self.filename.to_string_lossy(), "history": self.history.to_string(), "index": state.index,
            "revision": state.revision, "bytes": state.bytes, "warnings": warnings, "restore": restore,
        });
        Ok(Report { text, json })
    }
}
