//! Finds the revision from which to restore a namespace: the last one before its most recent deletion began.
//!
//! Kubernetes first sets the namespace's `deletionTimestamp`, then deletes its objects, and finally deletes the
//! Namespace object. The versions of that one key therefore show when the deletion began.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::RangeRequest,
    mvccpb::{Event, KeyValue, event::EventType},
};
use node_cli::{
    failure::{Failure, Outcome},
    progress::{self, note},
    quotes::bytes_for_shell,
};
use node_client::{Client, Error};

use super::{layout::Namespace, object::is_marked_for_deletion};
use crate::{Context, errors::backup_command, history, source::Source};

/// Maximum number of versions of the Namespace object to track. The oldest are dropped first.
const MAX_VERSIONS: usize = 1 << 16;
/// Maximum number of alternative revisions to suggest.
const MAX_SUGGESTED: usize = 10;

/// Returns the revision from which to restore the namespace. `file` is the value of `--from`.
pub(crate) async fn find(
    cx: &Context,
    namespace: &Namespace,
    source: &Source,
    file: &str,
) -> Outcome<i64> {
    let versions = Versions::read(cx, namespace, source).await?;
    let name = &namespace.name;
    let oldest = versions.oldest;
    let newest = source.revision();
    let ends_active = !file.is_empty() && versions.state_at(newest) == State::Active;
    let finding = match versions.last_deletion() {
        // A file that was saved or exported for this purpose ends before the deletion.
        Finding::NotDeleted | Finding::Unreadable if ends_active => Finding::Before(newest),
        finding => finding,
    };
    let deletions = || versions.before_changes(|old, new| old == State::Active && new.is_deleted());
    let location = match file {
        "" => format!("the cluster's history (revisions {oldest} to {newest})"),
        _ => format!(
            "{} (revisions {oldest} to {newest})",
            bytes_for_shell(file.as_bytes())
        ),
    };
    let dry_runs = |revisions: Vec<i64>| -> String {
        let command = undelete_command(cx, file);
        let last = &revisions[revisions.len().saturating_sub(MAX_SUGGESTED)..];
        let lines = last
            .iter()
            .map(|revision| format!("\n  {command} --rev {revision}"));
        lines.collect()
    };
    let text = match finding {
        // The user may want to undo the deletion in the file, or a later one.
        Finding::Before(_) | Finding::Compacted { .. }
            if ends_active && finding != Finding::Before(newest) =>
        {
            let mut candidates = deletions();
            candidates.push(newest);
            let mut text = format!(
                "namespace {name} was deleted and then created again in {location}; pass --rev. The last of these \
                 commands lists the file's final state, and any others list the state before a deletion. Choose \
                 one, and add --yes:{}",
                dry_runs(candidates)
            );
            if let Finding::Compacted { marked_revision } = finding {
                text += "\nThe file does not have the state before the deletion. ";
                text += &export_advice(cx, namespace, ExportTarget::BeforeWrite(marked_revision));
            }
            text
        }
        Finding::Before(revision) => {
            note(&format!(
                "Using revision {revision}, at which namespace {name} was not being deleted"
            ));
            let mut others = deletions();
            others.retain(|other| *other != revision);
            if !others.is_empty() {
                note(&format!(
                    "There are earlier deletions of this namespace. To list what it contained before each:{}",
                    dry_runs(others)
                ));
            }
            return Ok(revision);
        }
        Finding::Unreadable => {
            let mut candidates = versions.before_changes(|old, _| !old.is_deleted());
            if !file.is_empty() && !versions.state_at(newest).is_deleted() {
                candidates.push(newest);
            }
            let mut text = format!(
                "cannot tell when the deletion of namespace {name} began, because the Namespace object is encrypted \
                 or in an unknown format; pass --rev."
            );
            if !candidates.is_empty() {
                text += " Each of these commands lists the state before one change to that object. Choose the last \
                         revision before the namespace was marked for deletion, and add --yes:";
                text += &dry_runs(candidates);
            }
            let first = versions.first_revision();
            if first <= oldest {
                let advice = export_advice(cx, namespace, ExportTarget::BeforeWrite(first));
                text = format!("{text}\nThe deletion may have begun before {location}. {advice}");
            }
            text
        }
        Finding::Compacted { marked_revision } => format!(
            "namespace {name} was already being deleted at the start of {location}. {}",
            export_advice(cx, namespace, ExportTarget::BeforeWrite(marked_revision))
        ),
        Finding::NotDeleted => format!(
            "namespace {name} exists, and was not deleted in {location}. To restore objects that were deleted from it, \
             pass --rev. {}",
            export_advice(cx, namespace, ExportTarget::BeforeRemoval)
        ),
        Finding::Missing => format!(
            "{location} does not contain the key {}. Check the name of the namespace, and that --kubernetes-prefix \
             matches the API server's --etcd-prefix. {}",
            bytes_for_shell(&namespace.key),
            export_advice(cx, namespace, ExportTarget::BeforeRemoval)
        ),
    };
    Err(Failure::new(1, text))
}

/// Fails if the namespace is known to be missing or terminating at the revision that the user chose.
pub(crate) async fn check(
    cx: &Context,
    namespace: &Namespace,
    source: &Source,
    file: &str,
) -> Outcome {
    let name = &namespace.name;
    let revision = source.revision();
    let state = match source {
        Source::File(..) => Versions::read(cx, namespace, source)
            .await?
            .state_at(revision),
        Source::History(..) => match record_at(&cx.client, &namespace.key, revision).await {
            Err(error) if error.is_compacted() => {
                let advice = export_advice(cx, namespace, ExportTarget::At(revision));
                let text = format!("revision {revision} has been compacted. {advice}");
                return Err(Failure::new(1, text));
            }
            record => State::from_record(record?.as_ref()),
        },
    };
    let problem = match state {
        State::Active | State::Unreadable => return Ok(()),
        State::Terminating => "was already being deleted",
        State::Absent => "did not exist",
    };
    let command = undelete_command(cx, file);
    let text = format!(
        "namespace {name} {problem} at revision {revision}. Omit --rev to find the right revision:\n  {command}"
    );
    Err(Failure::new(1, text))
}

/// Reports a restore that has found nothing to write. That is normal if a finished restore is repeated, but an error if
/// the file holds the namespace that exists now rather than a deleted one.
pub(crate) async fn report_nothing_restored(
    cx: &Context,
    namespace: &Namespace,
    source: &Source,
) -> Outcome {
    let revision = source.revision();
    let text = format!(
        "nothing was restored. Every object that namespace {} had at revision {revision} exists now. If objects are \
         still missing, the namespace was probably deleted and recreated before that revision. {}",
        namespace.name,
        export_advice(cx, namespace, ExportTarget::BeforeRemoval)
    );
    if matches!(source, Source::File(..))
        && let Some(current) = record_at(&cx.client, &namespace.key, 0).await?
        && current.create_revision <= revision
    {
        return Err(Failure::new(1, text));
    }
    note(&format!("Warning: {text}"));
    Ok(())
}

fn undelete_command(cx: &Context, file: &str) -> String {
    let command = (cx.command_line)(&[]);
    match file {
        "" => command,
        _ => format!("{command} --from {}", bytes_for_shell(file.as_bytes())),
    }
}

/// The state to export from the continuous backup.
#[derive(Clone, Copy)]
enum ExportTarget {
    /// Before the Namespace object was written at this revision.
    BeforeWrite(i64),
    /// Before the Namespace object was deleted, at an unknown revision.
    BeforeRemoval,
    /// At the revision that the user chose.
    At(i64),
}

/// Explains how to export a state and restore the namespace from it.
///
/// The export includes the history that was retained at that time. If that does not reach back far enough either,
/// the last command prints this advice again, with an earlier revision.
fn export_advice(cx: &Context, namespace: &Namespace, export: ExportTarget) -> String {
    let name = &namespace.name;
    let key = bytes_for_shell(&namespace.key);
    let mut filter = "";
    let mut state = r#"--before "$INDEX""#.to_owned();
    let mut rev = String::new();
    let (variables, file) = match export {
        ExportTarget::BeforeWrite(revision) => (
            format!("HISTORY and INDEX from the line with revision {revision}"),
            format!("{name}-before-{revision}.db"),
        ),
        ExportTarget::BeforeRemoval => {
            filter = " --deletes";
            let line = format!("the latest line that deletes exactly {key}");
            (
                format!("HISTORY and INDEX from {line}"),
                format!("{name}.db"),
            )
        }
        ExportTarget::At(revision) => {
            state = format!("--revision {revision}");
            rev = format!(" --rev {revision}");
            let line = format!("the line whose revision is closest to {revision}");
            (
                format!("HISTORY from {line}"),
                format!("{name}-{revision}.db"),
            )
        }
    };
    let backup = backup_command();
    let undelete = undelete_command(cx, &file);
    let identity = r#"${IDENTITY:+--identity="$IDENTITY"}"#;
    format!(
        "For an older state, pass --from with a snapshot file, or export one from the continuous backup.\n\
         Set URL to the backup's location and, if it is encrypted, IDENTITY to the key file. Then run:\n  \
         {backup} log \"$URL\" {identity} --prefix {key}{filter}\n\
         Set {variables}. Then run:\n  \
         {backup} export \"$URL\" \"$HISTORY\" {file} {identity} {state}\n  \
         {undelete}{rev}"
    )
}

async fn record_at(client: &Client, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
    let request = RangeRequest {
        key: key.clone(),
        revision,
        ..RangeRequest::default()
    };
    Ok(client.call(request).await?.kvs.pop())
}

/// The state of the Namespace object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Active,
    Terminating,
    Absent,
    Unreadable,
}

impl State {
    fn from_record(record: Option<&KeyValue>) -> State {
        match record.map(|record| is_marked_for_deletion(&record.value)) {
            Some(Some(false)) => State::Active,
            Some(Some(true)) => State::Terminating,
            Some(None) => State::Unreadable,
            None => State::Absent,
        }
    }

    fn is_deleted(self) -> bool {
        matches!(self, State::Terminating | State::Absent)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Finding {
    /// The last revision before the deletion began.
    Before(i64),
    /// The state before the deletion is gone. `marked_revision` is the earliest known write that was part of the deletion.
    Compacted {
        marked_revision: i64,
    },
    Unreadable,
    NotDeleted,
    Missing,
}

/// The retained versions of the Namespace object.
#[derive(Default)]
struct Versions {
    /// Each state, by the revision that wrote it. The first may have been written before `oldest`.
    states: BTreeMap<i64, State>,
    /// The oldest revision that can be read.
    oldest: i64,
}

impl Versions {
    async fn read(cx: &Context, namespace: &Namespace, source: &Source) -> Outcome<Versions> {
        let key = &namespace.key;
        if let Source::File(file, _) = source {
            let _spinner = progress::spinner("reading the file");
            let mut versions = Versions {
                oldest: *file.revisions().start(),
                ..Versions::default()
            };
            let visit = |revision, record: Option<&KeyValue>| versions.add(revision, record);
            let result = file.for_each_version(key, visit);
            result.map_err(|error| Failure::new(1, error.to_string()))?;
            return Ok(versions);
        }
        let add = |versions: &mut Versions, event: &Event| {
            if let Some(record) = &event.kv {
                let is_put = event.r#type() == EventType::Put;
                versions.add(record.mod_revision, is_put.then_some(record));
            }
        };
        let ranges = [(key.clone(), Bytes::new())];
        let mut last_tried = 0;
        loop {
            let (mut versions, oldest) = history::read(cx, &ranges, source.revision(), add).await?;
            let first = match record_at(&cx.client, key, oldest).await {
                // Revision 1 is always empty.
                _ if oldest == 1 => None,
                // Another compaction has intervened, so start again from its revision.
                Err(error) if error.is_compacted() && oldest > last_tried => {
                    last_tried = oldest;
                    continue;
                }
                first => first?,
            };
            versions.oldest = oldest;
            versions.states.retain(|revision, _| *revision > oldest);
            if let Some(first) = first {
                versions.add(first.mod_revision, Some(&first));
            }
            return Ok(versions);
        }
    }

    fn add(&mut self, revision: i64, record: Option<&KeyValue>) {
        self.states.insert(revision, State::from_record(record));
        if self.states.len() > MAX_VERSIONS {
            self.states.pop_first();
        }
    }

    fn first_revision(&self) -> i64 {
        self.states.keys().next().copied().unwrap_or(self.oldest)
    }

    fn state_at(&self, revision: i64) -> State {
        let latest = self.states.range(..=revision).next_back();
        latest.map_or(State::Absent, |(_, state)| *state)
    }

    /// Returns the readable revisions just before the changes for which `is_wanted(old, new)` holds, oldest first.
    fn before_changes(&self, is_wanted: impl Fn(State, State) -> bool) -> Vec<i64> {
        let changes = self
            .states
            .iter()
            .filter(|(revision, _)| **revision > self.oldest);
        let matching_changes =
            changes.filter(|(revision, new)| is_wanted(self.state_at(**revision - 1), **new));
        matching_changes.map(|(revision, _)| revision - 1).collect()
    }

    fn last_deletion(&self) -> Finding {
        // The namespace may be active again, because it was recreated or because an earlier restore was interrupted.
        let newest_first = self.states.iter().rev();
        let older = newest_first.skip_while(|(_, state)| **state == State::Active);
        let mut marked_revision = None;
        for (&revision, &state) in older {
            match (state, marked_revision) {
                (State::Terminating | State::Absent, _) => marked_revision = Some(revision),
                (State::Unreadable, _) => return Finding::Unreadable,
                (State::Active, Some(marked_revision)) if marked_revision > self.oldest => {
                    return Finding::Before(marked_revision - 1);
                }
                (State::Active, _) => break,
            }
        }
        match marked_revision {
            Some(marked_revision) => Finding::Compacted { marked_revision },
            None if self.states.is_empty() => Finding::Missing,
            None => Finding::NotDeleted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Finding::{Before, Compacted, Missing, NotDeleted},
        State::{Absent, Active, Terminating},
        *,
    };

    /// Versions written at revisions 10, 20, 30 and so on.
    fn versions(states: &[State], oldest: i64) -> Versions {
        let states = (10..).step_by(10).zip(states.iter().copied()).collect();
        Versions { states, oldest }
    }

    #[test]
    fn the_restore_revision_precedes_the_most_recent_namespace_deletion() {
        let deleted = [Active, Active, Terminating, Terminating, Absent];
        let cases: [(&[State], _, _); 12] = [
            (&deleted, 1, Before(29)),
            (&deleted, 29, Before(29)),
            (
                &deleted,
                30,
                Compacted {
                    marked_revision: 30,
                },
            ),
            (&deleted[..4], 1, Before(29)),
            (
                &deleted[2..],
                15,
                Compacted {
                    marked_revision: 10,
                },
            ),
            (&[Active, Absent], 1, Before(19)),
            (&[Active, Terminating, Absent, Active], 1, Before(19)),
            (&[Active, Absent, Active, Terminating], 1, Before(39)),
            (&[Active, Terminating, Absent, Terminating], 1, Before(19)),
            (&[State::Unreadable, Absent], 1, Finding::Unreadable),
            (&[Active, Active], 1, NotDeleted),
            (&[], 1, Missing),
        ];
        for (states, oldest, expected) in cases {
            let finding = versions(states, oldest).last_deletion();
            assert_eq!(finding, expected, "{states:?} from {oldest}");
        }
    }

    #[test]
    fn compacted_revisions_are_not_suggested() {
        let versions = versions(&[Active, Absent, Active, Active, Absent], 20);
        assert_eq!(versions.before_changes(|old, _| old == Active), [39, 49]);
    }
}
