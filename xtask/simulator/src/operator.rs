//! Injects the faults of a plan, and adds and removes members one at a time, as etcd's guides recommend.

mod loss;
mod members_file;
mod mistakes;
mod strays;
mod volumes;

use std::{sync::Arc, time::Duration};

use kvstore::{
    ApplyError,
    pb::etcdserverpb::{
        Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
        MemberUpdateRequest, MoveLeaderRequest,
    },
};
use node_api::grpc::error::ServerError;
use tokio::{
    sync::{Mutex, RwLock},
    time::{sleep, timeout},
};

use crate::{
    client::{Client, may_have_been_proposed},
    cluster::Cluster,
    history::InjectedFault,
    ledger::Request,
    member::replica_id,
    network::{address_prefix, second_url, url},
    plan::{Connections, Fault, Listing, MAX_MEMBERS, Strike},
    replicas, system,
};

/// Maximum time to wait for a trigger. After that, the fault is injected anyway.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before a rejected change is retried.
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub struct Operator {
    cluster: Arc<Cluster>,
    /// The number of the next new machine. Locked during a membership change.
    next_machine: Mutex<usize>,
    /// Held shared by all faults, except for data losses, which hold it exclusively.
    fault_lock: RwLock<()>,
    /// Locked while a machine's disks are swapped, and while an unrelated server occupies its address.
    machine_locks: [Mutex<()>; MAX_MEMBERS],
    /// Every version of the members file so far.
    listing_versions: parking_lot::Mutex<Vec<Listing>>,
}

impl Operator {
    pub fn new(cluster: Arc<Cluster>) -> Operator {
        let next_machine = Mutex::new(cluster.machine_ids().len());
        let fault_lock = RwLock::new(());
        Operator {
            listing_versions: vec![cluster.settings.first_listing()].into(),
            cluster,
            next_machine,
            fault_lock,
            machine_locks: Default::default(),
        }
    }

    /// Injects a fault, and clears it after `duration`.
    pub async fn run_planned_fault(&self, planned_fault: Strike, duration: Duration) {
        let cluster = &self.cluster;
        let fault = planned_fault.fault;
        let client = &mut Client::new(cluster.clone(), rand::random());
        if let Fault::Edit(listing) = fault {
            return self.edit_members_file(listing, duration).await;
        } else if let Fault::Reattach { size, replaced } = fault {
            return self.reattach(client, size, replaced, duration).await;
        } else if fault == Fault::Forgotten {
            return self.power_on_forgotten(duration).await;
        } else if fault == Fault::Stray {
            return self.list_stray(duration).await;
        } else if fault == Fault::Rollback && cluster.settings.members_file {
            return self.roll_back(client, planned_fault.first, duration).await;
        } else if fault.loses_data() && cluster.settings.members_file {
            return self.lose_data_with_members_file(&planned_fault).await;
        } else if fault.loses_data() && cluster.settings.mistakes {
            return self.make_mistake(client, &planned_fault, duration).await;
        } else if fault.loses_data() {
            return self.lose_data(client, &planned_fault, duration).await;
        }
        let _shared_guard = self.fault_lock.read().await;
        let triggering_member = self.wait_for_trigger(&planned_fault).await;
        let injected = self.choose_targets(&planned_fault, triggering_member);
        if fault == Fault::MoveLeader {
            let transfer = self.move_leader(client, injected.members[0]);
            self.record_fault(&injected, transfer).await;
        } else if fault == Fault::Clone {
            self.run_clones(&injected, duration).await;
        } else if fault.changes_members() {
            self.change_members(client, &injected, duration).await;
        } else {
            let trigger = triggering_member.and(planned_fault.cue);
            let trigger = trigger.map(|(text, ms)| format!(", {ms} ms after {text:?}"));
            self.log_fault(
                &injected,
                &format!(" for {duration:?}{}", trigger.unwrap_or_default()),
            );
            self.record_fault(&injected, cluster.inject_fault(&injected, sleep(duration)))
                .await;
        }
    }

    /// Chooses the members that a fault affects.
    fn choose_targets(
        &self,
        planned_fault: &Strike,
        triggering_member: Option<usize>,
    ) -> InjectedFault {
        let cluster = &self.cluster;
        let mut members = cluster.machine_ids();
        let origin = triggering_member.unwrap_or_else(|| cluster.leader());
        let origin = members.iter().position(|machine| *machine == origin);
        let first = (origin.unwrap_or_default() + planned_fault.first) % members.len();
        members.rotate_left(first);
        members.truncate(match planned_fault.fault {
            Fault::Split | Fault::Reject(Connections::Among) => planned_fault.members.max(2),
            fault if fault.loses_data() && !cluster.settings.mistakes => 1,
            _ => planned_fault.members.max(1),
        });
        let has_two_disks = cluster.journal.lock().history.settings.log_disk;
        InjectedFault {
            fault: planned_fault.fault,
            members,
            disk: planned_fault.disk.filter(|_| {
                has_two_disks
                    && (planned_fault.fault.affects_disk()
                        || planned_fault.fault == Fault::LateVolume)
            }),
        }
    }

    /// Adds a fault to the report, and counts it.
    fn log_fault(&self, injected: &InjectedFault, suffix: &str) {
        let InjectedFault {
            fault,
            members,
            disk,
        } = injected;
        let names: Vec<_> = members
            .iter()
            .map(|machine| format!("n{machine}"))
            .collect();
        let disk = disk.map(|disk| format!(" ({disk:?})")).unwrap_or_default();
        let journal = &self.cluster.journal;
        journal.record_event(format!("{}: {fault:?}{disk}{suffix}", names.join(" ")));
        let kind = match fault {
            Fault::Kill => "kills",
            Fault::Reject(_) => "false refusals",
            Fault::PowerLoss => "power losses",
            Fault::Cut if members.len() < self.cluster.machine_ids().len() => "partitions",
            Fault::HungDisk { .. } => "hung disks",
            Fault::Wipe => "lost directories",
            Fault::Rollback => "rollbacks",
            Fault::Clone => "cloned clusters",
            Fault::Reattach { .. } => "reattached clusters",
            Fault::Forgotten => "forgotten machines",
            Fault::Stray => "stray servers",
            Fault::Damage(_) => "damaged directories",
            Fault::LateVolume => "late volumes",
            Fault::Restore => "restores",
            Fault::Stranger => "strangers",
            Fault::Rollout => "steps of a rollout",
            _ => return,
        };
        journal.lock().count(kind);
    }

    /// Records that a fault is active until `during` completes.
    async fn record_fault<T>(
        &self,
        injected: &InjectedFault,
        during: impl Future<Output = T>,
    ) -> T {
        let started = system::now();
        let result = during.await;
        let mut journal = self.cluster.journal.lock();
        journal.count("faults");
        let time = started..system::now();
        journal.history.faults.push((time, injected.clone()));
        result
    }

    /// Changes the membership, unless another change is in progress.
    async fn change_members(
        &self,
        client: &mut Client,
        injected: &InjectedFault,
        duration: Duration,
    ) {
        let Ok(mut next_machine) = self.next_machine.try_lock() else {
            return;
        };
        let fault = injected.fault;
        let member = injected.members[0];
        let size = || self.cluster.machine_ids().len();
        let change = async {
            if fault == Fault::Update {
                return self.update_peer_url(client, member).await;
            }
            if matches!(fault, Fault::Remove | Fault::Replace) && size() > 1 {
                self.remove(client, member).await;
            }
            if fault != Fault::Remove && size() < MAX_MEMBERS {
                let learner_period = (fault != Fault::Add).then_some(duration);
                if self.cluster.settings.replica {
                    self.add_replica(client, *next_machine, learner_period)
                        .await
                } else {
                    self.add(client, *next_machine, learner_period).await
                }
                *next_machine += 1;
            }
        };
        self.record_fault(injected, change).await;
    }

    /// Waits for a fault's trigger and for the delay after it. Returns the member that logged the trigger.
    async fn wait_for_trigger(&self, planned_fault: &Strike) -> Option<usize> {
        let (text, ms) = planned_fault.cue.as_ref()?;
        let delay = Duration::from_millis(*ms);
        let member = timeout(
            TRIGGER_TIMEOUT,
            self.cluster.journal.subscribe_to_trigger(text).receive(),
        )
        .await
        .ok()?;
        // The shortest sleep takes a millisecond.
        if !delay.is_zero() {
            sleep(delay).await;
        }
        member
    }

    async fn move_leader(&self, client: &mut Client, to: usize) {
        if self.cluster.settings.replica {
            client.member = self.cluster.leader();
            // Any result is acceptable.
            return drop(replicas::send_request(client, Request::HandOver(replica_id(to))).await);
        }
        let Some(member) = find_member(client, to).await else {
            return;
        };
        self.cluster
            .journal
            .record_event(format!("the operator asks n{to} to lead"));
        client.member = self.cluster.leader();
        // Any result is acceptable.
        let _ = client
            .call(MoveLeaderRequest {
                target_id: member.id,
            })
            .await;
    }

    /// Like [`add`](Operator::add), but for a replica, which always starts as a learner.
    async fn add_replica(
        &self,
        client: &mut Client,
        machine: usize,
        learner_period: Option<Duration>,
    ) {
        replicas::retry_until_ok(
            client,
            Request::AddLearner(replica_id(machine), url(machine)),
        )
        .await;
        self.cluster.add(
            machine,
            [self.cluster.machine_ids(), vec![machine]].concat(),
        );
        self.record_membership_change(format!("n{machine} is added as a learner"));
        sleep(learner_period.unwrap_or_default()).await;
        replicas::retry_until_ok(client, Request::Promote(replica_id(machine))).await;
        self.record_membership_change(format!("n{machine} is promoted"));
    }

    /// Adds a member. If `learner_period` is set, it stays a learner for that long.
    async fn add(&self, client: &mut Client, machine: usize, learner_period: Option<Duration>) {
        let request = MemberAddRequest {
            peer_urls: vec![url(machine)],
            is_learner: learner_period.is_some(),
        };
        let initial_members = [self.cluster.machine_ids(), vec![machine]].concat();
        let id = loop {
            // A request that got no response may still have succeeded, so the member list decides.
            let response = client.call(request.clone()).await;
            let listed_member = find_member(client, machine).await;
            // If it did, the cluster may need the new voter before it can respond again.
            if listed_member.is_some()
                || response.is_err_and(|error| may_have_been_proposed(&error))
            {
                self.cluster.add(machine, initial_members.clone());
            }
            match listed_member {
                Some(member) => break member.id,
                None => sleep(RETRY_DELAY).await,
            }
        };
        let role = learner_period.map_or("voter", |_| "learner");
        self.record_membership_change(format!("n{machine} is added as a {role}"));
        while !self
            .cluster
            .member(machine)
            .is_some_and(|member| member.is_ready())
        {
            sleep(RETRY_DELAY).await;
        }
        if let Some(learner_duration) = learner_period {
            sleep(learner_duration).await;
            while !is_done(
                client.call(MemberPromoteRequest { id }).await,
                ApplyError::MemberNotLearner,
            ) {
                sleep(RETRY_DELAY).await;
            }
            self.record_membership_change(format!("n{machine} is promoted"));
        }
    }

    async fn update_peer_url(&self, client: &mut Client, machine: usize) {
        if self.cluster.settings.replica {
            replicas::retry_until_ok(
                client,
                Request::SetUrl(replica_id(machine), second_url(machine)),
            )
            .await;
        } else {
            let request = MemberUpdateRequest {
                id: member_id(client, machine).await,
                peer_urls: vec![second_url(machine)],
            };
            while !is_done(
                client.call(request.clone()).await,
                ApplyError::PeerUrlExists,
            ) {
                sleep(RETRY_DELAY).await;
            }
        }
        self.cluster.use_second_url(machine);
        self.record_membership_change(format!("n{machine} has another URL"));
    }

    async fn remove(&self, client: &mut Client, machine: usize) {
        let id = member_id(client, machine).await;
        self.cluster.expect_removal(machine);
        self.cluster
            .journal
            .record_event(format!("the operator asks to remove n{machine}"));
        if self.cluster.settings.replica {
            replicas::retry_until_ok(client, Request::Remove(id)).await;
        } else {
            while !is_done(
                client.call(MemberRemoveRequest { id }).await,
                ApplyError::MemberNotFound,
            ) {
                sleep(RETRY_DELAY).await;
            }
        }
        self.record_membership_change(format!("n{machine} is removed"));
        sleep(RETRY_DELAY).await;
        self.cluster.remove(machine);
    }

    fn record_membership_change(&self, text: String) {
        self.cluster.journal.record_event(text);
        self.cluster.journal.lock().count("changes of members");
    }
}

/// Looks up the member on a machine in the member list of the member that the client is connected to.
async fn find_member(client: &mut Client, machine: usize) -> Option<Member> {
    let list = client.call(MemberListRequest::default()).await.ok()?;
    let is_machine_url = |url: &String| url.contains(&address_prefix(machine));
    list.members
        .into_iter()
        .find(|member| member.peer_urls.iter().any(is_machine_url))
}

async fn member_id(client: &mut Client, machine: usize) -> u64 {
    if client.cluster.settings.replica {
        return replica_id(machine);
    }
    loop {
        match find_member(client, machine).await {
            Some(member) => return member.id,
            None => sleep(RETRY_DELAY).await,
        }
    }
}

/// Whether a change has been made. If an earlier request made it, the response is `already_done_error`.
fn is_done<T>(response: Result<T, ServerError>, already_done_error: ApplyError) -> bool {
    response
        .err()
        .is_none_or(|error| error == already_done_error.into())
}
