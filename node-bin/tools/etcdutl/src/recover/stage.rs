//! Derives the recovered member from the chosen state, and stages it in the data directory.

use std::{collections::BTreeMap, fs, io, path::Path, time::SystemTime};

use kvstore::{
    membership::{Member, json},
    offline::{self, Epoch},
};
use node_cli::progress;
use node_recovery::{DATABASE_FILE, LogEnd, Plan};
use raft_node::{
    disk::{Disk, RealDisk},
    wal::Metadata,
};
use transport_core::{
    MemberId,
    raftpb::{EntryType, decode_conf_change},
};

use super::{
    RecoverError,
    ranking::{Choice, last_position},
    workspace::Workspace,
    write_error,
};
use crate::repair::evidence::Base;

/// What the cluster will be after the recovery.
pub(super) struct Outcome<'s> {
    pub ids: Metadata,
    pub choice: Choice<'s>,
    /// The only voter.
    pub local: Member,
    /// Every other member that any copy knows, with its record if one exists.
    pub removed: BTreeMap<MemberId, Option<Member>>,
    pub revision: i64,
}

impl<'s> Outcome<'s> {
    pub(super) fn new(ids: Metadata, choice: Choice<'s>) -> Result<Outcome<'s>, RecoverError> {
        // Repeating the command without one of the copies must not silently drop that copy's writes.
        let sources = choice.sources.iter();
        let earlier = sources.filter_map(|source| source.earlier_result.as_ref());
        if let Some((dir, plan)) = earlier.max_by_key(|(_, plan)| plan.source_end)
            && plan.source_end > choice.position
        {
            return Err(RecoverError::AlreadyStaged(dir.clone()));
        }
        let reader = choice.state.store.reader();
        let mut known = BTreeMap::<MemberId, Option<Member>>::new();
        for source in &choice.sources {
            let changes = source
                .evidence
                .entries()
                .filter(|entry| entry.kind() == Some(EntryType::ConfChange));
            for change in changes.filter_map(|entry| decode_conf_change(entry.data.clone()).ok()) {
                // A change that was rejected, or only removes its member, has no URLs.
                let member = json::parse_member(&change.context)
                    .ok()
                    .filter(|member| !member.peer_urls.is_empty());
                let record = known.entry(MemberId(change.node_id)).or_default();
                *record = member.or(record.take());
            }
        }
        let stored = choice
            .sources
            .iter()
            .map(|source| source.evidence.membership());
        // Later records replace earlier ones.
        for membership in stored.chain([choice.membership.clone()]) {
            known.extend(membership.removed().map(|id| (id, None)));
            known.extend(
                membership
                    .members()
                    .map(|member| (member.id, Some(member.clone()))),
            );
        }
        known.remove(&MemberId::default());
        let local = known.remove(&ids.node_id).flatten();
        let local = local.ok_or(RecoverError::Removed(ids.node_id))?;
        let bases = choice
            .sources
            .iter()
            .flat_map(|source| &source.evidence.base_states);
        let highest = bases.map(Base::revision).fold(reader.revision(), i64::max);
        // Each entry of a copy that was left out may have raised its revision.
        let entries = choice
            .sources
            .iter()
            .map(|source| source.evidence.entries().count());
        let highest = highest + entries.max().unwrap_or(0) as i64;
        Ok(Outcome {
            ids,
            local: Member {
                is_learner: false,
                ..local
            },
            removed: known,
            revision: choice.sources[0]
                .epoch()
                .unused_revision(highest, SystemTime::now()),
            choice,
        })
    }

    /// Writes the result, and publishes it.
    pub(super) fn stage(self, workspace: &Workspace, wal_dir: &Path) -> Result<(), RecoverError> {
        let Outcome {
            ids,
            choice,
            local,
            removed,
            revision,
        } = self;
        // A killed member leaves unsynced writes. If a power loss undid them, the server would find its WAL changed.
        for dir in [wal_dir, &workspace.data_dir().join("member/snap")] {
            sync_files(dir).map_err(write_error(dir))?;
        }
        let mut epoch = choice.sources[0].epoch().next(SystemTime::now());
        while workspace
            .data_dir()
            .join(node_recovery::old_files_dir(epoch))
            .exists()
        {
            epoch = Epoch(epoch.0 + 1);
        }
        let indexes = choice
            .sources
            .iter()
            .map(|source| last_position(&source.evidence).1);
        // The quorum that the server looks for is that of the last known voters.
        let former = removed
            .values()
            .flatten()
            .filter(|member| choice.membership.member(member.id).is_none());
        let former = former.map(|member| Member {
            is_learner: true,
            ..member.clone()
        });
        let old_members = Vec::from_iter(choice.membership.members().cloned().chain(former));
        let mut plan = Plan {
            cluster_id: ids.cluster_id.0,
            member_id: ids.node_id.0,
            index: indexes.max().unwrap_or(0) + 1,
            term: epoch.first_term(),
            document: String::new(),
            old_members: String::from_utf8_lossy(&json::members(&old_members)).into(),
            dropped: removed.keys().map(|id| id.0).collect(),
            log_end: LogEnd::read(wal_dir).map_err(write_error(wal_dir))?,
            source_end: choice.position,
        };
        let database = workspace.dir().join(DATABASE_FILE);
        let mut store = choice.state.store;
        progress::step(
            "writing the recovered database",
            store.reader().size(),
            |on_progress| store.save(&database, on_progress),
        )?;
        let document = offline::recover(
            &database,
            local,
            removed.into_keys(),
            plan.snapshot_metadata(),
            revision,
        )?;
        plan.document = String::from_utf8_lossy(&document).into();
        workspace
            .publish(&plan)
            .map_err(write_error(workspace.dir()))
    }
}

fn sync_files(dir: &Path) -> io::Result<()> {
    let paths = RealDisk.list(dir)?.into_iter().map(|name| dir.join(name));
    (paths.chain([dir.into()])).try_for_each(|path| fs::File::open(path)?.sync_all())
}
