//! `lock` and `elect`.
//!
//! [`contest`] has the rules, so clients of etcd that use the same name take part. Each candidate has a lease of its
//! own. Invariant: a command starts only after a read has shown that the candidate's key exists and is the oldest.

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{
            LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, ResponseHeader,
            WatchCreateRequest,
        },
        mvccpb::{KeyValue, event::EventType},
        v3electionpb::LeaderKey,
    },
};
use node_client::contest::{self, Entry, Place};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Context, Failure, Outcome, keys, leases, run_program};
use crate::{cluster::Cluster, interruption};

/// Seconds after which the candidate of a dead process is out.
const ELECTION_TTL: i64 = 60;

/// A key among those of other candidates.
struct Candidate {
    own: LeaderKey,
    ttl: i64,
}

pub(crate) async fn lock(cx: Context) -> Outcome {
    let (ttl, command) = (cx.given.number("ttl"), cx.given.words[1..].to_vec());
    hold(cx, Bytes::new(), ttl, &command).await
}

pub(crate) async fn elect(mut cx: Context) -> Outcome {
    match (cx.given.words.get(1).cloned(), cx.given.is("listen")) {
        (Some(_), true) => Err(Failure::arguments("proposal given but -l is set")),
        (None, false) => Err(Failure::arguments("no proposal argument but -l not set")),
        (Some(value), false) => hold(cx, value, ELECTION_TTL, &[]).await,
        (None, true) => {
            let signal = interruption(&[])?;
            tokio::select! {
                ended = observe(&mut cx) => ended,
                () = signal => Ok(()),
            }
        }
    }
}

/// Waits until it is this candidate's turn. Then runs the command, or prints the key and waits for a signal.
async fn hold(mut cx: Context, value: Bytes, ttl: i64, command: &[Bytes]) -> Outcome {
    let signal = interruption(&[])?;
    let mine = Candidate::enter(&mut cx, value, ttl).await?;
    let mut renewals = cx.cluster.again();
    let lost = mine.renew(&mut renewals);
    tokio::pin!(signal, lost);
    let revision = tokio::select! {
        // After a pause of this process, the answer of `turn` may be older than the end of the lease.
        biased;
        () = &mut lost => return Err(expired()),
        turn = mine.turn(&mut cx.cluster) => turn?,
        () = &mut signal => {
            mine.leave(&mut cx.cluster).await?;
            return Err(Failure::new(1, "context canceled"));
        }
    };
    if !command.is_empty() {
        let key = String::from_utf8_lossy(&mine.own.key).into_owned();
        let revision = revision.to_string();
        let variables = [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision)];
        let program = run_program(command, variables);
        tokio::pin!(program);
        let (status, error) = tokio::select! {
            ended = &mut program => ended,
            // The program goes on: whether it may be stopped is not known here.
            () = lost => program.await,
        };
        mine.leave(&mut cx.cluster).await?;
        return error.map_or(Ok(()), |error| Err(Failure::new(status, error)));
    }
    mine.show(&mut cx).await?;
    tokio::select! {
        () = signal => mine.leave(&mut cx.cluster).await,
        () = lost => Err(expired()),
    }
}

fn expired() -> Failure {
    Failure::new(1, "session expired")
}

impl Candidate {
    /// Creates the key with a lease of its own.
    async fn enter(cx: &mut Context, value: Bytes, ttl: i64) -> Outcome<Candidate> {
        let (name, cluster) = (cx.given.word(0), &mut cx.cluster);
        let lease = cluster.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        let entered = cluster.call(Entry::request(&name, lease.id, value)).await?;
        Ok(Candidate {
            own: Entry::read(name, lease.id, entered).own,
            ttl: lease.ttl,
        })
    }

    /// Renews the lease. Resolves when it has ended.
    async fn renew(&self, cluster: &mut Cluster) {
        let mut end = Instant::now() + leases::interval(self.ttl) * 3;
        loop {
            sleep(leases::interval(self.ttl)).await;
            let asked = Instant::now();
            match timeout_at(end, leases::renew(cluster, self.own.lease)).await {
                Ok(Ok(renewed)) if renewed.ttl > 0 => {
                    end = asked + leases::interval(renewed.ttl) * 3;
                }
                Ok(Err(_)) if Instant::now() < end => {}
                _ => return,
            }
        }
    }

    /// Waits until no older key is left. Returns the revision at which that was known.
    async fn turn(&self, cluster: &mut Cluster) -> Outcome<i64> {
        loop {
            match Place::read(cluster.read(Place::request(&self.own)).await?) {
                Place::First(header) => return Ok(header.unwrap_or_default().revision),
                Place::Behind(older) => deleted(cluster, older).await?,
                Place::Lost => return Err(expired()),
            }
        }
    }

    /// Prints the key and its value.
    async fn show(&self, cx: &mut Context) -> Outcome {
        let request = RangeRequest {
            key: self.own.key.clone(),
            ..RangeRequest::default()
        };
        let found = cx.cluster.call(request).await?;
        if found.kvs.is_empty() {
            return Err(expired());
        }
        print(cx, &found)
    }

    /// Ends the lease, and the key with it.
    async fn leave(&self, cluster: &mut Cluster) -> Outcome {
        cluster
            .call(LeaseRevokeRequest { id: self.own.lease })
            .await?;
        Ok(())
    }
}

/// Waits until a watched key is deleted.
async fn deleted(cluster: &Cluster, request: WatchCreateRequest) -> Outcome {
    let mut watch = cluster.watch(request);
    loop {
        let response = watch.next().await?;
        // A compacted watch ends, too. The caller then looks again.
        if response.canceled
            || response
                .events
                .iter()
                .any(|event| event.r#type() == EventType::Delete)
        {
            return Ok(());
        }
    }
}

/// Prints each winner of an election.
async fn observe(cx: &mut Context) -> Outcome {
    let name = cx.given.word(0);
    loop {
        let found = cx.cluster.call(contest::owner(&name)).await?;
        let header = found.header.unwrap_or_default();
        let leader = found.kvs.into_iter().next();
        let request = contest::observation(&name, leader.as_ref(), found.header);
        let mut watch = cx.cluster.watch(request);
        let is_led = leader.is_some();
        if let Some(leader) = leader {
            won(cx, header, leader)?;
        }
        'term: loop {
            let response = watch.next().await?;
            for event in response.events {
                match (event.r#type(), event.kv) {
                    (EventType::Put, Some(value)) if is_led => {
                        won(cx, response.header.unwrap_or_default(), value)?
                    }
                    // The first candidate, or the end of the term.
                    _ => break 'term,
                }
            }
            if response.canceled {
                break;
            }
        }
    }
}

fn won(cx: &Context, header: ResponseHeader, leader: KeyValue) -> Outcome {
    let found = RangeResponse {
        header: Some(header),
        kvs: vec![leader],
        ..RangeResponse::default()
    };
    print(cx, &found)
}

fn print(cx: &Context, found: &RangeResponse) -> Outcome {
    cx.show(RangeRequest::PATH, found, |found| {
        keys::pairs(&found.kvs, cx.is_hex, false)
    })
}
