//! Lets the faults of a plan happen, and adds and removes members as etcd's guides say: one at a time.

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
use node_bin::grpc::error::ServerError;
use tokio::{
    sync::{Mutex, RwLock},
    time::{sleep, timeout},
};

use crate::{
    client::{Client, may_have_worked},
    cluster::Cluster,
    history::Harm,
    ledger::Request,
    member::replica_id,
    network::{address, second_url, url},
    plan::{Connections, Fault, Listing, MEMBERS_MAX, Strike},
    replicas, system,
};

/// Longest wait for a cue. After it, the fault happens anyway.
const CUE_MAX: Duration = Duration::from_secs(8);
/// Pause before a refused change is tried again.
const RETRY: Duration = Duration::from_millis(300);

pub struct Operator {
    cluster: Arc<Cluster>,
    /// The number of the next new machine. Locked during a change of the members.
    next: Mutex<usize>,
    /// All faults share it, except the loss of files.
    turn: RwLock<()>,
    /// Locked while the disks of a machine are swapped, and while a stranger has its address.
    machines: [Mutex<()>; MEMBERS_MAX],
    /// Every version of the members file so far.
    versions: parking_lot::Mutex<Vec<Listing>>,
}

impl Operator {
    pub fn new(cluster: Arc<Cluster>) -> Operator {
        let next = Mutex::new(cluster.numbers().len());
        let turn = RwLock::new(());
        Operator {
            versions: vec![cluster.settings.first_listing()].into(),
            cluster,
            next,
            turn,
            machines: Default::default(),
        }
    }

    /// Lets a fault happen, and ends it after `time`.
    pub async fn strike(&self, strike: Strike, time: Duration) {
        let cluster = &self.cluster;
        let fault = strike.fault;
        let client = &mut Client::new(cluster.clone(), rand::random());
        if let Fault::Edit(listing) = fault {
            return self.edit(listing, time).await;
        } else if let Fault::Reattach { size, replaced } = fault {
            return self.reattach(client, size, replaced, time).await;
        } else if fault == Fault::Forgotten {
            return self.power_on_forgotten(time).await;
        } else if fault == Fault::Stray {
            return self.list_stray(time).await;
        } else if fault == Fault::Rollback && cluster.settings.members_file {
            return self.roll_back(client, strike.first, time).await;
        } else if fault.loses_data() && cluster.settings.members_file {
            return self.lose_listed(&strike).await;
        } else if fault.loses_data() && cluster.settings.mistakes {
            return self.make_mistake(client, &strike, time).await;
        } else if fault.loses_data() {
            return self.lose_data(client, &strike, time).await;
        }
        let _shared = self.turn.read().await;
        let cued = self.cued(&strike).await;
        let harm = self.aim(&strike, cued);
        if fault == Fault::MoveLeader {
            let moving = self.move_leader(client, harm.members[0]);
            self.record(&harm, moving).await;
        } else if fault == Fault::Clone {
            self.run_clones(&harm, time).await;
        } else if fault.changes_members() {
            self.change_members(client, &harm, time).await;
        } else {
            let cue = cued.and(strike.cue);
            let cue = cue.map(|(text, ms)| format!(", {ms} ms after {text:?}"));
            self.tell(&harm, &format!(" for {time:?}{}", cue.unwrap_or_default()));
            self.record(&harm, cluster.suffer(&harm, sleep(time))).await;
        }
    }

    /// Chooses the members that a fault hits.
    fn aim(&self, strike: &Strike, cued: Option<usize>) -> Harm {
        let cluster = &self.cluster;
        let mut members = cluster.numbers();
        let origin = cued.unwrap_or_else(|| cluster.leader());
        let origin = members.iter().position(|number| *number == origin);
        let first = (origin.unwrap_or_default() + strike.first) % members.len();
        members.rotate_left(first);
        members.truncate(match strike.fault {
            Fault::Split | Fault::Reject(Connections::Among) => strike.members.max(2),
            fault if fault.loses_data() && !cluster.settings.mistakes => 1,
            _ => strike.members.max(1),
        });
        let has_two_disks = cluster.journal.open().history.settings.log_disk;
        Harm {
            fault: strike.fault,
            members,
            disk: strike.disk.filter(|_| {
                has_two_disks && (strike.fault.hits_disk() || strike.fault == Fault::LateVolume)
            }),
        }
    }

    /// Tells of a fault in the report, and counts it.
    fn tell(&self, harm: &Harm, more: &str) {
        let Harm {
            fault,
            members,
            disk,
        } = harm;
        let names: Vec<_> = members.iter().map(|number| format!("n{number}")).collect();
        let disk = disk.map(|disk| format!(" ({disk:?})")).unwrap_or_default();
        let journal = &self.cluster.journal;
        journal.tell(format!("{}: {fault:?}{disk}{more}", names.join(" ")));
        let kind = match fault {
            Fault::Kill => "kills",
            Fault::Reject(_) => "false refusals",
            Fault::PowerLoss => "power losses",
            Fault::Cut if members.len() < self.cluster.numbers().len() => "partitions",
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
        journal.open().count(kind);
    }

    /// Records that a fault is at work until `during` has ended.
    async fn record<T>(&self, harm: &Harm, during: impl Future<Output = T>) -> T {
        let begun = system::now();
        let result = during.await;
        let mut pages = self.cluster.journal.open();
        pages.count("faults");
        let time = begun..system::now();
        pages.history.faults.push((time, harm.clone()));
        result
    }

    /// Changes the members, unless another change is under way.
    async fn change_members(&self, client: &mut Client, harm: &Harm, time: Duration) {
        let Ok(mut next) = self.next.try_lock() else {
            return;
        };
        let fault = harm.fault;
        let member = harm.members[0];
        let size = || self.cluster.numbers().len();
        let changing = async {
            if fault == Fault::Update {
                return self.update(client, member).await;
            }
            if matches!(fault, Fault::Remove | Fault::Replace) && size() > 1 {
                self.remove(client, member).await;
            }
            if fault != Fault::Remove && size() < MEMBERS_MAX {
                let learns = (fault != Fault::Add).then_some(time);
                match self.cluster.settings.replica {
                    true => self.add_replica(client, *next, learns).await,
                    false => self.add(client, *next, learns).await,
                }
                *next += 1;
            }
        };
        self.record(harm, changing).await;
    }

    /// Waits for the cue of a fault, and the time after it. Returns the member that has logged it.
    async fn cued(&self, strike: &Strike) -> Option<usize> {
        let (text, ms) = strike.cue.as_ref()?;
        let delay = Duration::from_millis(*ms);
        let member = timeout(CUE_MAX, self.cluster.journal.cue(text).receive())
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
            // Any result is right.
            return drop(replicas::ask(client, Request::HandOver(replica_id(to))).await);
        }
        let Some(member) = find(client, to).await else {
            return;
        };
        self.cluster
            .journal
            .tell(format!("the operator asks n{to} to lead"));
        client.member = self.cluster.leader();
        // Any result is right.
        let _ = client
            .call(MoveLeaderRequest {
                target_id: member.id,
            })
            .await;
    }

    /// As [`add`](Operator::add), for a replica. It is always a learner first.
    async fn add_replica(&self, client: &mut Client, number: usize, learns: Option<Duration>) {
        replicas::insist(client, Request::AddLearner(replica_id(number), url(number))).await;
        self.cluster
            .add(number, [self.cluster.numbers(), vec![number]].concat());
        self.changed(format!("n{number} is added as a learner"));
        sleep(learns.unwrap_or_default()).await;
        replicas::insist(client, Request::Promote(replica_id(number))).await;
        self.changed(format!("n{number} is promoted"));
    }

    /// Adds a member. With a time, it is a learner for so long.
    async fn add(&self, client: &mut Client, number: usize, learns: Option<Duration>) {
        let request = MemberAddRequest {
            peer_urls: vec![url(number)],
            is_learner: learns.is_some(),
        };
        let initial = [self.cluster.numbers(), vec![number]].concat();
        let id = loop {
            // A request without an answer may have worked, so the list decides.
            let answer = client.call(request.clone()).await;
            let found = find(client, number).await;
            // If it has, the cluster may need the new voter before it can answer again.
            if found.is_some() || answer.is_err_and(|error| may_have_worked(&error)) {
                self.cluster.add(number, initial.clone());
            }
            match found {
                Some(member) => break member.id,
                None => sleep(RETRY).await,
            }
        };
        let role = learns.map_or("voter", |_| "learner");
        self.changed(format!("n{number} is added as a {role}"));
        while !self
            .cluster
            .member(number)
            .is_some_and(|member| member.is_ready())
        {
            sleep(RETRY).await;
        }
        if let Some(time) = learns {
            sleep(time).await;
            while !is_done(
                client.call(MemberPromoteRequest { id }).await,
                ApplyError::MemberNotLearner,
            ) {
                sleep(RETRY).await;
            }
            self.changed(format!("n{number} is promoted"));
        }
    }

    async fn update(&self, client: &mut Client, number: usize) {
        if self.cluster.settings.replica {
            replicas::insist(
                client,
                Request::SetUrl(replica_id(number), second_url(number)),
            )
            .await;
        } else {
            let request = MemberUpdateRequest {
                id: id_of(client, number).await,
                peer_urls: vec![second_url(number)],
            };
            while !is_done(
                client.call(request.clone()).await,
                ApplyError::PeerUrlExists,
            ) {
                sleep(RETRY).await;
            }
        }
        self.cluster.use_second_url(number);
        self.changed(format!("n{number} has another URL"));
    }

    async fn remove(&self, client: &mut Client, number: usize) {
        let id = id_of(client, number).await;
        self.cluster.expect_removal(number);
        self.cluster
            .journal
            .tell(format!("the operator asks to remove n{number}"));
        if self.cluster.settings.replica {
            replicas::insist(client, Request::Remove(id)).await;
        } else {
            while !is_done(
                client.call(MemberRemoveRequest { id }).await,
                ApplyError::MemberNotFound,
            ) {
                sleep(RETRY).await;
            }
        }
        self.changed(format!("n{number} is removed"));
        sleep(RETRY).await;
        self.cluster.remove(number);
    }

    fn changed(&self, text: String) {
        self.cluster.journal.tell(text);
        self.cluster.journal.open().count("changes of members");
    }
}

/// Looks for the member on a machine in the list of the client's member.
async fn find(client: &mut Client, number: usize) -> Option<Member> {
    let list = client.call(MemberListRequest::default()).await.ok()?;
    let is_its = |url: &String| url.contains(&address(number));
    list.members
        .into_iter()
        .find(|member| member.peer_urls.iter().any(is_its))
}

async fn id_of(client: &mut Client, number: usize) -> u64 {
    if client.cluster.settings.replica {
        return replica_id(number);
    }
    loop {
        match find(client, number).await {
            Some(member) => return member.id,
            None => sleep(RETRY).await,
        }
    }
}

/// Whether a change is made. An earlier request may have made it; the answer is `already` then.
fn is_done<T>(answer: Result<T, ServerError>, already: ApplyError) -> bool {
    answer.err().is_none_or(|error| error == already.into())
}
