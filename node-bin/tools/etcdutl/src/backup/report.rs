//! The output of `list`, `verify` and `prune`.

use go_fmt::quoted;
use node_backup::{
    Archive, BackupError, Comparison, ComparisonResult, History, HistoryId, Name, Progress,
    Removal, Verdict,
};
use node_cli::output;
use serde_json::{Value, json};

use super::times::format_timestamp;

/// The result of a command, formatted both as text and as JSON.
pub(super) struct Report {
    pub text: String,
    pub json: Value,
}

impl Report {
    /// Combines reports by concatenating their text and collecting their JSON into an array.
    pub(super) fn concat(parts: impl IntoIterator<Item = Report>) -> Report {
        let parts = parts.into_iter().map(|part| (part.text, part.json));
        let (text, json): (String, Vec<Value>) = parts.unzip();
        let json = json.into();
        Report { text, json }
    }
}

pub(super) fn list(archive: &Archive) -> Result<Report, BackupError> {
    let mut histories = archive.histories()?;
    if histories.is_empty() {
        (archive.progress)(Progress::Warning("no backup found; check the URL"));
    }
    histories.sort_by_key(|history| history.end().time_ms);
    let row = |history: &History| {
        let info = match archive.info(history) {
            Err(error) if !error.affects_one_history() && !error.is_not_found() => {
                return Err(error);
            }
            // Report the error for this history, and continue with the others.
            Err(error) => {
                (archive.progress)(Progress::Warning(&format!("{}: {error}", history.id)));
                None
            }
            Ok(info) => Some(info),
        };
        let cluster = info.as_ref().map(|info| format!("{:x}", info.cluster_id));
        let member = info.map(|info| info.member_name);
        let first = history.bases.first().map(|(base, _)| *base);
        let end = Some(history.end()).filter(|end| end.index > 0);
        let [from, to] =
            [first, end].map(|state| state.map(|state| format_timestamp(state.time_ms)));
        let [first, end] = [first, end].map(|state| state.map(|state| state.revision));
        let json = json!({
            "history": history.id.to_string(), "cluster": cluster, "member": member, "from": from, "to": to,
            "first_revision": first, "last_revision": end, "bytes": history.bytes(),
        });
        let cells = vec![
            history.id.to_string(),
            cluster.unwrap_or("?".into()),
            member.map_or("?".into(), |name| quoted(name.as_bytes())),
            from.unwrap_or("-".into()),
            to.unwrap_or("-".into()),
            (first.zip(end)).map_or("no base".into(), |(first, end)| format!("{first} to {end}")),
            output::bytes(history.bytes()),
        ];
        Ok((cells, json))
    };
    let (rows, json): (Vec<_>, Vec<_>) = histories.iter().map(row).collect::<Result<_, _>>()?;
    let headings = "history, cluster, member, from, to, revisions, size";
    Ok(Report {
        text: output::rows(headings, &rows, true),
        json: json.into(),
    })
}

/// Reports a verified history. `comparisons` holds the results of comparing it with other histories.
pub(super) fn verification(
    id: HistoryId,
    verdict: &Result<Verdict, BackupError>,
    comparisons: &[Comparison],
) -> Report {
    let history = id.to_string();
    let (mut text, mut json) = match verdict {
        Ok(Verdict::Intact(intact)) => {
            let end = intact.end;
            let bases = intact.bases;
            let segments = intact.segments;
            let index = end.index;
            let revision = end.revision;
            let time = format_timestamp(end.time_ms);
            let mut text = format!(
                "History {id} is intact and can be restored up to revision {revision} (entry {index}, {time}).\n  \
                 Base snapshots checked: {bases}. Log segments checked: {segments}.\n"
            );
            // A base snapshot also counts as checked if replaying an earlier history up to it produced the same state.
            let is_matched = |base: &Name| {
                comparisons
                    .iter()
                    .any(|comparison| match (&comparison.result, base) {
                        (ComparisonResult::SameState(entries), Name::Base(_, base)) => {
                            entries.contains(&base.index) && comparison.later == id
                        }
                        _ => false,
                    })
            };
            let uncompared = intact.uncompared.iter().filter(|base| !is_matched(base));
            // A history's first base snapshot has no entries before it, so only the later ones are reported.
            for base in intact
                .uncompared
                .iter()
                .skip(1)
                .filter(|base| !is_matched(base))
            {
                text += &format!(
                    "  Snapshot {base} is intact. It is ahead of the uploaded log, so it was not compared with the log.\n"
                );
            }
            let uncompared: Vec<_> = uncompared.map(ToString::to_string).collect();
            let json = json!({
                "history": history, "status": "whole", "index": index, "revision": revision, "time": time,
                "bases": bases, "segments": segments, "uncompared": uncompared,
            });
            (text, json)
        }
        Ok(Verdict::WithoutBase) => (
            format!(
                "History {id} was skipped, because it has no base snapshot. This is expected if its member has just \
                 started, or stopped before the first upload finished.\n"
            ),
            json!({"history": history, "status": "no base"}),
        ),
        Err(error) => (
            format!("History {id} FAILED verification: {error}\n"),
            json!({"history": history, "status": "failed", "error": error.to_string()}),
        ),
    };
    let comparisons_report = Report::concat(
        comparisons
            .iter()
            .map(|comparison| comparison_report(id, comparison)),
    );
    text += &comparisons_report.text;
    json["comparisons"] = comparisons_report.json;
    Report { text, json }
}

fn comparison_report(id: HistoryId, comparison: &Comparison) -> Report {
    let other = if comparison.later == id {
        comparison.earlier
    } else {
        comparison.later
    };
    let (text, mut json) = match &comparison.result {
        ComparisonResult::SameState(entries) => {
            let labels: Vec<_> = entries
                .iter()
                .map(|index| format!("entry {index}"))
                .collect();
            (
                format!(
                    "  It matches history {other} at {}.\n",
                    labels.join(" and ")
                ),
                json!({"result": "same state", "entries": entries}),
            )
        }
        ComparisonResult::SameKeys(revision) => (
            format!(
                "  Its keys match history {other} at revision {revision}. Only keys can be compared, because the log \
                 has a gap between the two, as it does after a crash.\n"
            ),
            json!({"result": "same keys", "revision": revision}),
        ),
        ComparisonResult::SameUnchangedKeys(keys) => (
            format!(
                "  Its unchanged keys ({keys}) match history {other}. Only those can be compared, because the log has a \
                 gap between the two that includes a compaction.\n"
            ),
            json!({"result": "same unchanged keys", "keys": keys}),
        ),
        ComparisonResult::Mismatch(error) => (
            format!("  In addition, {error}.\n"),
            json!({"result": "mismatch", "reason": error.to_string()}),
        ),
        ComparisonResult::Unknown(reason) => (
            format!("  It could not be compared with history {other}: {reason}.\n"),
            json!({"result": "not compared", "reason": reason}),
        ),
    };
    json["history"] = other.to_string().into();
    Report { text, json }
}

pub(super) fn prune_report(removals: &[Removal], is_deleted: bool) -> Report {
    let mut report = Report::concat(removals.iter().map(|removal| {
        let history = removal.history.to_string();
        let objects = removal.objects.len();
        let bytes = removal.objects.iter().map(|(_, bytes)| bytes).sum();
        let verb = if is_deleted { "Deleted" } else { "Would delete" };
        let part = if removal.is_entire_history { "all" } else { "the expired part" };
        let size = output::bytes(bytes);
        Report {
            text: format!("{verb} {part} of history {history}: {objects} objects, {size}.\n"),
            json: json!({
                "history": history, "whole": removal.is_entire_history, "objects": objects, "bytes": bytes, "deleted": is_deleted,
            }),
        }
    }));
    report.text += match (removals.is_empty(), is_deleted) {
        (true, _) => "Nothing can be deleted.\n",
        (false, false) => "Add --yes to delete them.\n",
        (false, true) => "",
    };
    report
}
