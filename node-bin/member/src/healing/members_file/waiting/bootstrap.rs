//! Creates a new cluster, either empty or from a snapshot, once all listed members agree.
//!
//! Only the first listed member bootstraps, and it mixes a random number into the cluster token. A cluster that is
//! created again from the same list therefore has new IDs, and rejects the volumes that are left from the old one.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use node_config::{Config, healing::FirstStart};
use tokio::time::Instant;

use super::{Step, Waiter, random_id, wait};
use crate::healing::{
    HealError,
    inquiry::LISTEN,
    members_file::{
        list::{ListedMember, MemberList},
        report::{BootstrapTerms, Response, State, Survey},
        root_user,
    },
    plan::{Files, Identities},
};

/// Delay before a failed restore is repeated with an unchanged file.
const RESTORE_RETRY: Duration = Duration::from_secs(60);

pub(super) struct FailedRestore {
    at: Instant,
    /// The snapshot's size and modification time.
    file: (u64, Option<SystemTime>),
    error: String,
}

impl Waiter<'_> {
    pub(super) async fn without_cluster(
        &mut self,
        list: &MemberList,
        own: &ListedMember,
        survey: &Survey,
    ) -> Step {
        let has_listened = self.listening_since.elapsed() >= LISTEN;
        for call in self.callers.recent() {
            let members = self.others.members(call.cluster, call.urls).await;
            if members.iter().any(|member| own.shares_url(member)) {
                self.veto_because_of(call.cluster);
            } else if members.is_empty() {
                return wait(format!(
                    "waiting, because cluster {} connects to this member, but cannot be reached from here",
                    call.cluster
                ));
            }
        }
        if let Some(veto) = &self.veto {
            return wait(format!(
                "waiting for a running cluster at the listed URLs. This member does not bootstrap one, because {veto}"
            ));
        } else if let Some(cluster) = self.callers.surveyor() {
            return wait(format!(
                "waiting, because cluster {cluster} is looking for this member, but none of its members responds at a listed \
                 URL; the list must name at least one of its running members"
            ));
        } else if !has_listened {
            return wait("listening for an existing cluster");
        }
        let settings = &self.parent.settings;
        if let Some(path) = &settings.root_password_file
            && let Err(error) = root_user::read_password(path).await
        {
            return wait(error);
        }
        let terms = BootstrapTerms {
            first: list.0[0].name.clone(),
            restores: settings.snapshot_file.is_some(),
            has_root_password: settings.root_password_file.is_some(),
        };
        let others = list.0.iter().filter(|listed| *listed != own);
        let objections: Vec<_> = others
            .filter_map(|listed| objection(listed, list, &terms, survey))
            .collect();
        let text = if terms.first != own.name {
            format!(
                "no cluster was found at the listed URLs; waiting for one to respond, or for {} to bootstrap a new one",
                terms.first
            )
        } else if objections.is_empty() {
            return Step::Bootstrap(list.clone());
        } else {
            format!(
                "no cluster was found at the listed URLs; waiting for the other members: {}",
                objections.join("; ")
            )
        };
        Step::Wait(State::Empty(terms), text)
    }

    /// Prepares a new cluster. The inner error says why the snapshot cannot be restored yet.
    pub(super) async fn bootstrap(
        &mut self,
        mut list: MemberList,
        judged: &mut Identities,
    ) -> Result<Result<Config, String>, HealError> {
        let healer = self.healer;
        self.callers.set_report(None);
        healer.files.run(Files::clear_for_bootstrap).await?;
        (self.owner, judged.0) = (None, Vec::new());
        let mut config = healer.starting(FirstStart::ByFlags, None, true);
        config.initial_cluster_token += &format!("-{}", random_id());
        let Some(snapshot) = &self.parent.settings.snapshot_file else {
            tracing::info!(members = %list, "members file: all listed members are empty; bootstrapping a cluster");
            config.initial_cluster = list.to_string();
            return Ok(Ok(config));
        };
        list.0.truncate(1);
        config.initial_cluster = list.to_string();
        match self.restore(snapshot, config).await {
            Ok(()) => healer.restart().await.map(Ok),
            Err(error) => Ok(Err(format!(
                "waiting for a complete snapshot at {}: {error}",
                snapshot.display()
            ))),
        }
    }

    async fn restore(&mut self, snapshot: &Path, config: Config) -> Result<(), String> {
        let file = tokio::fs::metadata(snapshot).await;
        let file = file.map_err(|error| error.to_string())?;
        let file = (file.len(), file.modified().ok());
        if let Some(failed) = &self.failed_restore
            && failed.file == file
            && failed.at.elapsed() < RESTORE_RETRY
        {
            return Err(failed.error.clone());
        }
        let text = format!("restoring {} ({} bytes)", snapshot.display(), file.0);
        self.healer.show("joining", text);
        let (restore, path) = (self.parent.restore, snapshot.to_owned());
        let restored = tokio::task::spawn_blocking(move || restore(&path, &config)).await;
        if let Err(error) = restored.unwrap_or_else(|panic| Err(panic.into())) {
            // If this fails, the next start tries again.
            let _ = self.parent.undo_interrupted_restore().await;
            let (at, error) = (Instant::now(), error.to_string());
            let failed = FailedRestore { at, file, error };
            return Err(self.failed_restore.insert(failed).error.clone());
        }
        tracing::info!(path = %snapshot.display(), "members file: restored the snapshot as a cluster of one");
        Ok(())
    }
}

/// Returns why a listed member stands in the way of a new cluster, if it does.
fn objection(
    listed: &ListedMember,
    list: &MemberList,
    own: &BootstrapTerms,
    survey: &Survey,
) -> Option<String> {
    let name = &listed.name;
    let report = match survey.at(&listed.urls) {
        Response::Silent(error) => return Some(format!("{name} does not respond ({error})")),
        Response::Unsupported(_) => return Some(format!("{name} runs without --members-file")),
        Response::Report(report) => report,
    };
    let reason = match &report.state {
        _ if report.list != Some(list.digest()) => "holds a different list",
        State::Empty(terms) if terms.first != own.first => "lists a different member first",
        State::Empty(terms) if terms.restores && !own.restores => {
            "has --initial-snapshot-file, which this member needs too"
        }
        State::Empty(terms) if terms.has_root_password != own.has_root_password => {
            "differs in --initial-root-password-file, which all members need or none"
        }
        State::Empty(_) => return None,
        _ => "has not agreed to a new cluster; its log says why",
    };
    Some(format!("{name} {reason}"))
}
