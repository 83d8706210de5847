//! The summary at the top of the repair report: what is corrupt, what can be saved, what would be lost, and the next
//! command.

use kvstore::{OpenError, membership::Membership, pb::etcdserverpb::RangeRequest};
use node_cli::{
    SUGGESTED_REVISION_BUMP, columns::output_width, optional_path, quotes::for_shell,
    wrap::hanging_indent,
};
use raft_node::{disk::RealDisk, wal::salvage::Defect};
use raft_node_runtime::marker::{Marker, MarkerKind};

use super::{
    Repair,
    choice::Candidate,
    evidence::{Base, Evidence},
    report,
};

/// How much of the data can be recovered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recoverability {
    Healthy,
    /// A verified state can be recovered from the corrupt files.
    Intact,
    /// Only `--salvage` can produce a snapshot.
    Unverified,
    Unrecoverable,
}

/// Formats the verdict. `best` is the result of choosing a state.
pub(super) fn render(
    options: &Repair,
    evidence: &Evidence,
    best: Result<Option<&Candidate<'_>>, &OpenError>,
) -> String {
    let Ok(best) = best else {
        return row(
            "Verdict:",
            "unknown, because the database could not be rebuilt; see the error below",
        );
    };
    let corruption = report::corruption_lines(evidence);
    let recoverability = match best {
        Some(best) if !best.is_verified() => Recoverability::Unverified,
        Some(best) if corruption.is_empty() && best.failures.is_empty() => Recoverability::Healthy,
        Some(_) => Recoverability::Intact,
        None if !options.salvage && evidence.base_states.iter().any(Base::may_have_keys) => {
            Recoverability::Unverified
        }
        None => Recoverability::Unrecoverable,
    };
    let verdict = match recoverability {
        Recoverability::Healthy => "no damage was found",
        Recoverability::Intact => {
            "the data directory is damaged, but a consistent copy of the data can be saved"
        }
        Recoverability::Unverified => {
            "the data directory is damaged, and its data cannot be verified"
        }
        Recoverability::Unrecoverable => "no data can be recovered from this directory",
    };
    let mut text = row("Verdict:", verdict);
    match &corruption[..] {
        [] => {}
        [only] => text += &row("Damaged:", only),
        [first, more @ ..] => {
            text += &row(
                "Damaged:",
                &format!("{first} (and {} more below)", more.len()),
            )
        }
    }
    let (saved, lost) = match best {
        Some(best) => (describe_saved(best), describe_lost(evidence, best)),
        None if recoverability == Recoverability::Unrecoverable => {
            ("nothing".into(), "all of this member's data".into())
        }
        None => (
            "only the records that --salvage can read".into(),
            "unknown until you run with --salvage".into(),
        ),
    };
    text += &row("Can save:", &saved);
    text += &row("Would lose:", &lost);

    let membership = best.map_or_else(
        || evidence.membership(),
        |best| report::membership(evidence, best),
    );
    let mut label = "Next:";
    if recoverability == Recoverability::Healthy && is_outdated(options, evidence) {
        let step = "the files are intact, but the member has recorded that it is missing data that the cluster has. \
            Repair cannot recover that data; follow \
            node-bin/docs/runbooks/lost-data.md#empty-or-outdated-data-directory";
        return text + &row(label, step);
    }
    let mut earlier_steps = 0;
    if recoverability != Recoverability::Healthy {
        for step in lossless_steps(options, evidence, &membership) {
            text += &step.text(label);
            label = "Otherwise:";
            earlier_steps += 1;
        }
    }
    if earlier_steps > 1 {
        text += &row("Finally:", "only if none of the steps above works,");
        label = "";
    }
    text + &recovery_step(options, recoverability).text(label)
}

/// Whether the member has written the marker file that keeps it from starting after a data loss.
fn is_outdated(options: &Repair, evidence: &Evidence) -> bool {
    let dir = options.data_dir.join("member");
    evidence.log.owner.is_some_and(|owner| {
        let marker = Marker::new(&RealDisk, &dir, owner.node_id, MarkerKind::Lost);
        marker.exists().unwrap_or(false)
    })
}

fn row(label: &str, text: &str) -> String {
    hanging_indent(&format!("{label:<12}"), text, output_width()) + "\n"
}

fn describe_saved(best: &Candidate<'_>) -> String {
    let reader = best.store.reader();
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let revision = reader.revision();
    let keys = reader.range(&request).map_or(0, |response| response.count);
    if best.is_verified() {
        format!("the data is intact up to revision {revision}, with {keys} key(s)")
    } else {
        format!("{keys} key(s) at revision {revision}, NOT verified")
    }
}

fn describe_lost(evidence: &Evidence, best: &Candidate<'_>) -> String {
    let revision = best.store.reader().revision();
    if !best.is_verified() {
        format!("any writes after revision {revision}, and possibly earlier ones (details below)")
    } else if report::losses(evidence, best).is_empty() {
        "nothing, as far as these files show".into()
    } else if evidence.has_v2_keys() {
        format!("the v2 API keys, and any writes after revision {revision} (details below)")
    } else {
        format!("any writes after revision {revision} (details below)")
    }
}

/// An instruction, and the command that carries it out.
struct Step(&'static str, Option<String>);

impl Step {
    fn text(&self, label: &str) -> String {
        // The command is not wrapped, so that it can be copied.
        let command = self
            .1
            .as_ref()
            .map(|command| format!("{:14}{command}\n", ""));
        row(label, self.0) + &command.unwrap_or_default()
    }
}

/// Returns what to try before a recovery. The files alone cannot show whether these steps will work.
fn lossless_steps(options: &Repair, evidence: &Evidence, membership: &Membership) -> Vec<Step> {
    let log = &evidence.log;
    let mut steps = Vec::new();
    if log.segments == 0 && optional_path(&options.wal_dir).is_none() {
        steps.push(Step(
            "if the member runs with --wal-dir, repeat this command with that option",
            None,
        ));
    }
    if matches!(log.defects[..], [(_, Defect::End(_))])
        && report::corruption_lines(evidence).len() == 1
    {
        steps.push(Step(
            "try to start the member, which discards a record that a crash left partially written",
            None,
        ));
    }
    if membership.members().len() > 1 {
        let local_id = log.owner.map(|owner| owner.node_id);
        let others = membership
            .members()
            .filter(|member| Some(member.id) != local_id);
        let urls: Vec<_> = others
            .filter_map(|member| member.client_urls.first().cloned())
            .collect();
        let urls = if urls.is_empty() {
            "OTHER_MEMBERS".into()
        } else {
            urls.join(",")
        };
        steps.push(Step(
            "check the other members. If they are healthy, replace this member, which loses no data \
             (node-bin/docs/replace-member.md):",
            Some(format!("etcdctl endpoint health --endpoints {}", for_shell(&urls))),
        ));
    }
    steps
}

fn recovery_step(options: &Repair, recoverability: Recoverability) -> Step {
    let salvage = options.salvage || recoverability == Recoverability::Unverified;
    let instruction = match recoverability {
        Recoverability::Unrecoverable => {
            let command = format!(
                "etcdutl snapshot restore BACKUP --data-dir NEW_DIR --bump-revision {SUGGESTED_REVISION_BUMP} --mark-compacted"
            );
            return Step(
                "restore your latest backup (node-bin/docs/snapshots.md):",
                Some(command),
            );
        }
        Recoverability::Healthy => {
            return Step(
                "no repair is needed. If the cluster has lost its quorum, run `etcdutl recover`; to export the data, add \
                 --output FILE",
                None,
            );
        }
        Recoverability::Intact => "recover the cluster from this directory:",
        Recoverability::Unverified => {
            "recover the cluster from what can be read, and add your backups as arguments:"
        }
    };
    let mut command = "etcdutl recover".to_owned();
    for (option, value) in [
        ("data-dir", Some(options.data_dir.clone())),
        ("wal-dir", optional_path(&options.wal_dir)),
    ] {
        command.extend(
            value.map(|value| format!(" --{option} {}", for_shell(&value.to_string_lossy()))),
        );
    }
    command.extend(salvage.then_some(" --salvage"));
    Step(instruction, Some(command))
}
