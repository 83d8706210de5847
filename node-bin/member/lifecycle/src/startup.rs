//! The loop of a process that cannot start Raft yet: observe the peers, decide, and carry out the next step.
//!
//! Invariant: a step is carried out only if the data files are still the ones that it was decided for.

use std::{mem, path::Path, time::Duration};

use kvstore::{membership::Member, pb::etcdserverpb::MemberRemoveRequest};
use node_config::url;
use node_host::listen::PeerListener;
use node_member_core::{
    bootstrap::{lost_data::rescued_snapshot, plan::BootPlan},
    peer_port::PeerSecurity,
};
use raft_node::wal::Metadata;
use tokio::time::sleep;
use transport_core::ClusterId;

use super::{
    client::ClusterClient,
    context::{Context, RETRY_DELAY},
    data::DataState,
    data_dir::{DataDir, HealingRecord, Identities},
    decision::{HealStep, LocalState, NextStep, Peers, decide},
    error::HealError,
    list::MemberList,
    listener::PassiveListener,
    members_file::{self, MembersFile},
    report::{Report, State},
    restore::{RestoreSnapshot, Restorer},
    self_healing,
};

/// How long newly appeared data files must stay unchanged before the member starts on them. If they were still being
/// copied, startup would mistake the incomplete copy for a torn write.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The cause in the record of a member that joins without having lost any data.
const JOINED_CAUSE: &str = "joined";

enum Observer<'a> {
    SelfHealing(self_healing::Observer<'a>),
    MembersFile(members_file::Observer<'a>),
}

struct Startup<'a> {
    cx: &'a Context,
    client: ClusterClient,
    listener: &'a PassiveListener,
    observer: Observer<'a>,
    restorer: Restorer,
    local: LocalState,
    /// The files that `local` describes.
    examined_files: Identities,
}

/// Serves the peer port, and waits indefinitely until a start is proven safe.
pub(super) async fn run(
    cx: &Context,
    members_file: Option<&MembersFile>,
    data: DataState,
    sockets: Vec<PeerListener>,
    restore: RestoreSnapshot,
) -> Result<BootPlan, HealError> {
    let config = &cx.config;
    let security = PeerSecurity::load(config, &Default::default(), cx.network.clone())?;
    let client = ClusterClient::new(cx, security.connector());
    let listener = &PassiveListener::default();
    let startup_loop = async {
        let examined_files = cx.examined_files().await?;
        let local = read_local(cx, data).await?;
        if let Some(finding) = local.finding() {
            tracing::error!(reason = finding.reason, "this member's data is damaged");
        }
        let observer = match members_file {
            Some(mode) => Observer::MembersFile(members_file::Observer::new(mode)),
            None => Observer::SelfHealing(self_healing::Observer::new(config, &local).await?),
        };
        let restorer = Restorer::new(restore);
        let mut startup = Startup {
            cx,
            client,
            listener,
            observer,
            restorer,
            local,
            examined_files,
        };
        loop {
            let step = startup.next_step().await?;
            if let Some(plan) = startup.execute(step).await? {
                return Ok(plan);
            }
        }
    };
    let result = tokio::select! {
        result = startup_loop => result,
        never = listener.listen(sockets, &config.listen_peer_urls, security.tls().cloned()) => match never {},
    };
    cx.metrics.lock().enter(None);
    result
}

async fn read_local(cx: &Context, data: DataState) -> Result<LocalState, HealError> {
    let record = cx.dir.run_blocking(DataDir::unfinished_record).await?;
    let owner = cx.dir.run_blocking(DataDir::wal_metadata).await?;
    // With a members file, an interrupted healing is not resumed, because the leader makes the changes.
    let is_resumable = matches!(data, DataState::Empty) && !cx.config.has_members_file();
    Ok(LocalState {
        is_healing: is_resumable && record.as_ref().is_some_and(|record| record.is_moved),
        data,
        wal_ids: owner,
        record,
        last_run_ids: *cx.last_run_ids.lock(),
        last_healing: None,
        rescue_snapshot: rescued_snapshot(&cx.config),
    })
}

impl Startup<'_> {
    async fn next_step(&mut self) -> Result<NextStep, HealError> {
        let cx = self.cx;
        let local = &mut self.local;
        let client = &self.client;
        let listener = self.listener;
        let peers = match &mut self.observer {
            Observer::SelfHealing(observer) => {
                Peers::SelfHealing(observer.observe(local, client, listener).await?)
            }
            Observer::MembersFile(observer) => {
                Peers::MembersFile(observer.observe(local, client, listener).await)
            }
        };
        local.last_healing = cx.dir.run_blocking(DataDir::last_healing).await?;
        // A late mount or an operator can replace the data files at any time, and only opening them validates them.
        if cx.dir.run_blocking(DataDir::identity).await? != self.examined_files {
            listener.set_report(None);
            listener.offer_bootstrap(None);
            listener.report_empty(false);
            wait_for_stable_files(cx).await?;
            local.data = DataState::Unopened;
        }
        Ok(decide(&cx.config, local, &peers))
    }

    /// Returns how to start the member, or `None` if another round is needed.
    async fn execute(&mut self, step: NextStep) -> Result<Option<BootPlan>, HealError> {
        match step {
            NextStep::Restart => Ok(Some(match self.local.data {
                DataState::OtherUrls(ids, _) => BootPlan::RestartMoved(ids),
                _ => BootPlan::Restart,
            })),
            NextStep::Bootstrap(None) => {
                tracing::info!("healing: all initial members are empty; bootstrapping the cluster");
                Ok(Some(BootPlan::FromFlags))
            }
            NextStep::Bootstrap(Some(list)) => {
                let token = self.prepare_new_cluster().await?;
                tracing::info!(members = %list, "members file: all listed members are empty; bootstrapping a cluster");
                Ok(Some(BootPlan::Bootstrap {
                    members: list.to_string(),
                    token,
                }))
            }
            NextStep::Restore(path, list) => self.restore(&path, &list).await,
            NextStep::Join(ids, members) => self.join(ids, members).await,
            NextStep::Heal(step) => self.heal(step).await.map(|()| None),
            NextStep::Wait(state, reason) => {
                self.wait("waiting", state, reason).await;
                Ok(None)
            }
            NextStep::Exit(error) => {
                if let Some(owner) = self.local.wal_ids {
                    self.cx.fence_if_dropped(owner.node_id, &error).await;
                }
                Err(error)
            }
        }
    }

    async fn wait(&self, step: &'static str, state: State, reason: String) {
        if let Observer::MembersFile(observer) = &self.observer {
            let report = Report {
                name: self.cx.config.name.clone(),
                urls: url::strings(&self.cx.config.advertise_peer_urls),
                list: observer
                    .observation
                    .list
                    .as_ref()
                    .ok()
                    .map(|list| list.digest()),
                state,
            };
            self.listener.set_report(Some(report.json()));
            let observation = &observer.observation;
            if observation.list.is_err()
                || observation.password_error.is_some()
                || matches!(self.local.data, DataState::OtherUrls(..))
            {
                self.cx.set_warning(step, &reason);
            }
        }
        self.cx.set_status(step, reason);
        sleep(RETRY_DELAY).await;
    }

    async fn are_files_unchanged(&self) -> Result<bool, HealError> {
        Ok(self.cx.dir.run_blocking(DataDir::identity).await? == self.examined_files)
    }

    /// Clears the data directory, and returns a random cluster token. A cluster that is created again from the same
    /// list therefore has new IDs, and rejects the volumes that are left from the old one.
    async fn prepare_new_cluster(&mut self) -> Result<String, HealError> {
        self.listener.set_report(None);
        self.cx
            .dir
            .run_blocking(DataDir::clear_for_bootstrap)
            .await?;
        self.local.wal_ids = None;
        self.examined_files.0 = Vec::new();
        Ok(format!(
            "{}-{:x}",
            self.cx.config.initial_cluster_token,
            rand::random::<u64>()
        ))
    }

    async fn restore(
        &mut self,
        path: &Path,
        list: &MemberList,
    ) -> Result<Option<BootPlan>, HealError> {
        let mut config = (*self.cx.config).clone();
        config.initial_cluster_token = self.prepare_new_cluster().await?;
        config.initial_cluster = list.to_string();
        let Err(error) = self.restorer.restore(self.cx, path, config).await else {
            return Ok(Some(BootPlan::Restart));
        };
        let reason = format!(
            "waiting for a complete snapshot at {}: {error}",
            path.display()
        );
        self.cx.set_warning("waiting", &reason);
        self.wait("waiting", State::Waiting, reason).await;
        Ok(None)
    }

    async fn join(
        &mut self,
        ids: Metadata,
        mut members: Vec<Member>,
    ) -> Result<Option<BootPlan>, HealError> {
        let dir = &self.cx.dir;
        let local = &self.local;
        let id = ids.node_id;
        let cluster_id = ids.cluster_id;
        let is_healing = local.is_healing;
        if let Observer::MembersFile(_) = self.observer {
            if local.wal_ids != Some(ids) {
                let old_id = local.wal_ids.map(|ids| ids.node_id).unwrap_or_default();
                let mut record = HealingRecord::new(cluster_id, old_id, &members, local.finding());
                record.peer_urls = url::strings(&self.cx.config.advertise_peer_urls);
                record.new_id = Some(id.0);
                if !is_healing {
                    record.cause = JOINED_CAUSE.into();
                }
                let old_files = mem::take(&mut self.examined_files.0);
                dir.run_blocking(move |dir| dir.replace(record, is_healing, &old_files))
                    .await?;
            }
            tracing::info!(%id, %cluster_id, "members file: joining the cluster");
            return Ok(Some(BootPlan::Join(ids, members)));
        }
        members = self.client.filter_responsive(members).await;
        if !self.are_files_unchanged().await? {
            return Ok(None);
        }
        if let Some(mut record) = local.record.clone().filter(|_| is_healing) {
            tracing::info!(new_id = %id, %cluster_id, "healing: joining as a learner");
            record.new_id = Some(id.0);
            dir.run_blocking(move |dir| dir.save(&record)).await?;
        } else {
            tracing::info!(%id, %cluster_id, "healing: joining as a member that has never started");
        }
        Ok(Some(BootPlan::Join(ids, members)))
    }

    async fn heal(&mut self, step: HealStep) -> Result<(), HealError> {
        let dir = &self.cx.dir;
        let client = &self.client;
        let (step, result) = match step {
            HealStep::RequestNewId(request, bytes) => {
                if request.is_healing && !mem::replace(&mut self.local.is_healing, true) {
                    tracing::warn!(
                        "members file: this member has lost its data, and needs a new ID"
                    );
                }
                dir.run_blocking(move |dir| dir.check_free_space(bytes))
                    .await?;
                let reason = format!(
                    "waiting for the leader of cluster {} to add this member; if that takes long, `etcdctl doctor` \
                     and the leader's log say why",
                    ClusterId(request.cluster)
                );
                self.wait("waiting", State::Joining(request), reason).await;
                return Ok(());
            }
            HealStep::SetAside(cluster, old_id, view) => {
                // Move nothing unless the membership changes that follow will be permitted.
                let permission_check = client.check_root(&view).await;
                if permission_check.is_ok() && self.are_files_unchanged().await? {
                    let sizes = view.statuses.iter().map(|status| status.database_bytes);
                    let bytes = sizes.max().unwrap_or(0);
                    let old_files = mem::take(&mut self.examined_files.0);
                    let record =
                        HealingRecord::new(cluster, old_id, &view.members, self.local.finding());
                    dir.run_blocking(move |dir| dir.start_healing(record, bytes, &old_files))
                        .await?;
                    self.examined_files.1 = dir.run_blocking(DataDir::identity).await?.1;
                    self.local = read_local(self.cx, DataState::Empty).await?;
                }
                ("waiting", permission_check)
            }
            HealStep::RemoveOld(old_id, view) => {
                let removal = client
                    .send_to_leader(&view, MemberRemoveRequest { id: old_id.0 })
                    .await;
                let log = |_| tracing::warn!(old_id = %old_id, "healing: removed the old member");
                ("removing", removal.map(log))
            }
            HealStep::AddLearner(record, view) => {
                ("joining", client.add_learner(&view, &record).await)
            }
            HealStep::StartOver => {
                self.local.is_healing = false;
                return Ok(());
            }
        };
        if let Err(error) = result {
            self.wait(step, State::Waiting, error.to_string()).await;
        }
        Ok(())
    }
}

async fn wait_for_stable_files(cx: &Context) -> Result<(), HealError> {
    cx.set_status(
        "waiting",
        "the files in the data directory are changing; waiting until they stop",
    );
    let mut last = None;
    while last.replace(cx.dir.run_blocking(DataDir::identity).await?) != last {
        sleep(SETTLE_TIME / cx.config.upkeep_speed).await;
    }
    tracing::warn!(
        "{}: the files have changed; starting again",
        cx.log_prefix()
    );
    Ok(())
}
