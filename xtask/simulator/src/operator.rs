//! Lets the faults of a plan happen, and adds and removes members as etcd's guides say: one at a time.

use std::{sync::Arc, time::Duration};

use kvstore::{
    ApplyError,
    pb::etcdserverpb::{
        Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
        MoveLeaderRequest,
    },
};
use node_bin::grpc::error::ServerError;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::{
    client::{Client, may_have_worked},
    cluster::Cluster,
    network::url,
    plan::{Fault, MEMBERS_MAX, Strike},
    system,
};

/// Longest wait for a cue. After it, the fault happens anyway.
const CUE_MAX: Duration = Duration::from_secs(8);
/// Pause before a refused change is tried again.
const RETRY: Duration = Duration::from_millis(300);

pub struct Operator {
    cluster: Arc<Cluster>,
    /// The number of the next new machine. Locked during a change of the members.
    next: Mutex<usize>,
}

impl Operator {
    pub fn new(cluster: Arc<Cluster>) -> Operator {
        let next = Mutex::new(cluster.numbers().len());
        Operator { cluster, next }
    }

    /// Lets a fault happen, and ends it after `time`.
    pub async fn strike(&self, strike: Strike, time: Duration) {
        let (cluster, fault) = (&self.cluster, strike.fault);
        let journal = &cluster.journal;
        let cued = match &strike.cue {
            Some((text, ms)) => self.wait_for(text, Duration::from_millis(*ms)).await,
            None => None,
        };
        let (mut hit, origin) = (cluster.numbers(), cued.unwrap_or_else(|| cluster.leader()));
        let size = hit.len();
        let origin = hit
            .iter()
            .position(|number| *number == origin)
            .unwrap_or_default();
        hit.rotate_left((origin + strike.first) % size);
        hit.truncate(match fault {
            Fault::Split => strike.members.max(2),
            _ => strike.members.max(1),
        });
        let begun = system::now();
        let client = &mut Client::new(cluster.clone(), rand::random());
        match fault {
            Fault::MoveLeader => self.move_leader(client, hit[0]).await,
            Fault::Add | Fault::Learner | Fault::Remove | Fault::Replace => {
                let Ok(mut next) = self.next.try_lock() else {
                    return;
                };
                if matches!(fault, Fault::Remove | Fault::Replace) && size > 1 {
                    self.remove(client, hit[0]).await;
                }
                if fault != Fault::Remove && cluster.numbers().len() < MEMBERS_MAX {
                    self.add(client, *next, (fault != Fault::Add).then_some(time))
                        .await;
                    *next += 1;
                }
            }
            _ => {
                let names: Vec<_> = hit.iter().map(|number| format!("n{number}")).collect();
                let cue = cued
                    .and(strike.cue)
                    .map(|(text, ms)| format!(", {ms} ms after {text:?}"));
                let (names, cue) = (names.join(" "), cue.unwrap_or_default());
                journal.tell(format!("{names}: {fault:?} for {time:?}{cue}"));
                match fault {
                    Fault::Kill => journal.open().count("kills"),
                    Fault::PowerLoss => journal.open().count("power losses"),
                    Fault::Cut if hit.len() < size => journal.open().count("partitions"),
                    _ => {}
                }
                cluster.suffer(fault, hit, time).await;
            }
        }
        let mut pages = journal.open();
        pages.count("faults");
        pages.history.faults.push(begun..system::now());
    }

    /// Waits for a line in a log, and a time after it. Returns the member that has logged it.
    async fn wait_for(&self, text: &str, delay: Duration) -> Option<usize> {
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

    async fn remove(&self, client: &mut Client, number: usize) {
        let id = loop {
            match find(client, number).await {
                Some(member) => break member.id,
                None => sleep(RETRY).await,
            }
        };
        self.cluster.expect_removal(number);
        self.cluster
            .journal
            .tell(format!("the operator asks to remove n{number}"));
        while !is_done(
            client.call(MemberRemoveRequest { id }).await,
            ApplyError::MemberNotFound,
        ) {
            sleep(RETRY).await;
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
    list.members
        .into_iter()
        .find(|member| member.peer_urls == [url(number)])
}

/// Whether a change is made. An earlier request may have made it; the answer is `already` then.
fn is_done<T>(answer: Result<T, ServerError>, already: ApplyError) -> bool {
    answer.err().is_none_or(|error| error == already.into())
}
