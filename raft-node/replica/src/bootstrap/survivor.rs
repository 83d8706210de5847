//! Recovery from quorum loss: a surviving member's directory provides the initial state of a new cluster.
//!
//! Invariants: the old log is never modified. Every entry in it is applied, because this member may not know that an
//! acknowledged entry was committed. Recovery proceeds only if no responding member has a newer log.

use std::{io, path::Path};

use raft_node::{ClusterId, DurableLog, SharedRecorder};
use transport_core::raftpb::EntryType;
use transport_http::client::Client;

use crate::{
    bookmark::Bookmark,
    boot, directory,
    entry::{self, Request},
    error::StartError,
    port::{self, StatusReport},
    settings::Settings,
    snapshots::Snapshots,
    state::Application,
};

pub(crate) struct Survivor {
    /// The new member's settings, except that `dir` is the old directory.
    settings: Settings,
    log: DurableLog,
    snapshots: Snapshots,
    /// URLs of the other members of the old cluster.
    urls: Vec<String>,
}

impl Survivor {
    /// Opens and locks the old directory. `stored` is the bookmark in the application's storage. This function blocks.
    pub(crate) fn open(
        new_settings: &Settings,
        dir: &Path,
        stored: Option<&Bookmark>,
    ) -> Result<Survivor, StartError> {
        let settings = Settings {
            dir: dir.into(),
            ..new_settings.clone()
        };
        let options = settings.log_options(&SharedRecorder::default());
        let log = directory::open(&settings, &options, false)?.filter(|log| !log.is_empty());
        let log = log.ok_or_else(|| {
            StartError::Settings(format!(
                "`recover_from` found no Raft log in {}",
                dir.display()
            ))
        })?;
        let snapshots = Snapshots {
            disk: options.disk,
            dir: options.snap_dir,
            cluster: log.metadata().cluster_id,
        };
        // Ignore errors here. `replay` reports them if the file is needed.
        let snapshot_bookmark = log
            .snapshot()
            .and_then(|snapshot| snapshots.open(snapshot).ok());
        let snapshot_bookmark = snapshot_bookmark
            .map(|opened| opened.bookmark)
            .unwrap_or_default();
        let newest = stored.filter(|stored| stored.index >= snapshot_bookmark.index);
        let urls = boot::startup_state(&settings, newest.unwrap_or(&snapshot_bookmark), &log).urls;
        Ok(Survivor {
            settings,
            log,
            snapshots,
            urls,
        })
    }

    /// Queries the other members. Fails if the old cluster still has a quorum, or if another member may have commands
    /// that this one is missing.
    pub(crate) async fn check(&self, client: &Client) -> Result<(), StartError> {
        let id = self.settings.id;
        let cluster = self.snapshots.cluster;
        let responses =
            port::fetch_reports(client, &self.urls, self.settings.report_timeout()).await;
        let mut reports = Vec::from_iter(responses.into_iter().flatten());
        boot::check_not_replaced(cluster, &reports)?;
        reports.retain(|report| report.cluster == cluster.0);
        let Some(newest_report) = reports.iter().max_by_key(|report| report.applied) else {
            return Ok(());
        };
        let voters = newest_report.membership.conf_state().voters;
        let is_available =
            |voter: &&u64| **voter == id.0 || reports.iter().any(|report| report.id == **voter);
        if voters.iter().filter(is_available).count() > voters.len() / 2 {
            return Err(StartError::Settings(format!(
                "recovery is not needed, because the old cluster has a quorum with this member; start it from {} \
                 without `recover_from`",
                self.settings.dir.display()
            )));
        }
        let last_index = self.log.last_index();
        let local_position = (self.log.term(last_index).unwrap_or_default(), last_index);
        let log_position = |report: &&StatusReport| (report.last_term, report.last_index);
        match reports
            .iter()
            .max_by_key(log_position)
            .filter(|newest| log_position(newest) > local_position)
        {
            Some(newest) if newest.is_diverged => Err(StartError::Settings(format!(
                "member {} has a newer log, but its state has diverged from the other members'; stop it and inspect \
                 its state. Recover from its directory if the state is correct, because recovering here loses its \
                 newer commands",
                newest.id
            ))),
            Some(newest) => Err(StartError::Settings(format!(
                "member {} has a newer log; restart this member without `recover_from`, then stop that member and \
                 recover from its directory",
                newest.id
            ))),
            None => Ok(()),
        }
    }

    /// Replays the entire log into the state.
    pub(super) fn replay<S: Application>(
        self,
        new_cluster: ClusterId,
        state: Box<S>,
        stored: Option<Bookmark>,
    ) -> Result<(Box<S>, Bookmark), StartError> {
        let (mut state, mut bookmark, _) =
            directory::load(&self.snapshots, &self.log, state, stored)?;
        // Check the cluster name before applying any command, because the application may make the command durable
        // immediately.
        super::check_cluster_id_unused(&bookmark, new_cluster)?;
        let start_index = bookmark.index;
        let app_applied_index = directory::applied_index(&*state)?;
        for entry in self
            .log
            .entries()
            .iter()
            .filter(|entry| entry.index > start_index)
        {
            let index = entry.index;
            bookmark.index = index;
            if entry.kind() != Some(EntryType::Normal) || entry.data.is_empty() {
                continue;
            }
            let mut apply = || {
                if let (_, Request::Command(token, command)) = entry::parse(&entry.data)? {
                    // The proposer is gone, so the output is dropped.
                    let _ = bookmark.tokens.apply_once(token, index, || {
                        if index > app_applied_index {
                            state
                                .execute_at(
                                    index,
                                    entry::read_command(command, &self.settings.dropped_fields)?,
                                )
                                .map(Some)
                        } else {
                            Ok(None)
                        }
                    })?;
                }
                io::Result::Ok(())
            };
            apply().map_err(|error| {
                StartError::Failed(format!("cannot apply entry {index}: {error}"))
            })?;
        }
        Ok((state, bookmark))
    }
}
