//! Asks the peers before a start that could lose writes or split the cluster.
//!
//! The member requests `/members` from each peer, which etcd serves too, and announces its own start to those that ask
//! it meanwhile. The pure functions in `rules` judge the answers.
//!
//! Invariants, checked by `cargo xtask simulate --recovery`:
//! - A member without a Raft history neither votes nor writes a WAL until a majority has answered and no peer objects.
//! - A member does not make itself the only voter while a peer of its cluster answers with data.

mod rules;

use std::{collections::BTreeSet, time::Duration};

use futures_util::{
    StreamExt,
    future::join_all,
    stream::{self, BoxStream, SelectAll},
};
use http::StatusCode;
use kvstore::membership::Member;
use node_host::systemd;
use parking_lot::Mutex;
use raft_node::wal::Metadata;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use transport_core::MemberId;

pub use self::rules::{Announcement, Objection, StartKind, Takeover};
use self::rules::{FirstStart, Replies, Reply};
use super::join;
use crate::peers::peer_client::{HttpGet, PeerClient};

/// The header of the 503 response with which a member [announces](Announcement) its start.
pub const ANNOUNCEMENT_HEADER: &str = "x-node-bin-start";
/// Delay between two requests to one peer.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a wait is logged again, with the latest errors.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// How long a first start waits for the peers that it does not need for a majority.
const MINORITY_WAIT: Duration = Duration::from_secs(1);
/// Minimum time for which a forced start asks its peers, so that two of them notice each other.
const TAKEOVER_WAIT: Duration = Duration::from_secs(2);

/// The state of the check, which the peer port and the probes publish.
pub struct PeerCheck {
    peers: PeerClient,
    request_timeout: Duration,
    announcement: watch::Sender<Option<Announcement>>,
    /// The peer URLs of the members that have tried to open a stream to this one since its announcement.
    callers: Mutex<BTreeSet<String>>,
    /// What the check is waiting for, and when that was last logged.
    wait_reason: Mutex<Option<(String, Instant)>>,
}

impl PeerCheck {
    /// Creates a check that has not announced anything yet.
    pub fn new(peers: PeerClient, request_timeout: Duration) -> PeerCheck {
        PeerCheck {
            peers,
            request_timeout,
            announcement: watch::Sender::new(None),
            callers: Mutex::default(),
            wait_reason: Mutex::default(),
        }
    }

    /// Subscribes to the announcement. Once there is one, it must be served until Raft starts.
    pub fn announcement(&self) -> watch::Receiver<Option<Announcement>> {
        self.announcement.subscribe()
    }

    /// Announces that this member has data and is opening it, so that a peer does not take it for lost.
    pub fn announce_restart(&self, ids: Metadata) {
        let kind = StartKind::Replaying;
        self.announcement
            .send_replace(Some(Announcement { kind, ids }));
    }

    /// Waits until the member starts to ask its peers.
    pub async fn wait_for_question(&self) {
        let asks = |start: &Option<Announcement>| {
            start.is_some_and(|start| start.kind != StartKind::Replaying)
        };
        let _ = self.announcement().wait_for(asks).await;
    }

    /// Sets the peer URLs of the members that are trying to reach this one. An old copy of the data does not list them.
    pub fn set_callers(&self, urls: BTreeSet<String>) {
        *self.callers.lock() = urls;
    }

    /// What the check is waiting for, if anything.
    pub fn wait_reason(&self) -> Option<String> {
        self.wait_reason.lock().clone().map(|(text, _)| text)
    }

    /// Waits until an empty or restored member may take part in the cluster of these `members`. A majority of them may
    /// never come, so the wait ends only with the process.
    pub async fn before_first_start(
        &self,
        kind: StartKind,
        ids: Metadata,
        members: &[Member],
    ) -> Result<(), Objection> {
        let peers = members.iter().filter(|member| member.id != ids.node_id);
        let urls: BTreeSet<_> = peers.flat_map(|peer| peer.peer_urls.clone()).collect();
        if urls.is_empty() {
            return Ok(());
        }
        let announcement = Announcement { kind, ids };
        let mut responses = self.ask(announcement, urls);
        let mut replies = Replies::new();
        let minority_deadline = Instant::now() + MINORITY_WAIT;
        loop {
            let is_overdue = Instant::now() >= minority_deadline;
            match rules::judge_first_start(announcement, members, &replies, is_overdue)? {
                FirstStart::Proceed => break,
                FirstStart::Wait(reason) if is_overdue => self.set_wait_reason(reason),
                FirstStart::Wait(_) => {}
            }
            let next = timeout_at(Instant::now() + POLL_INTERVAL, responses.next()).await;
            replies.extend(next.ok().flatten());
        }
        self.wait_reason.lock().take();
        Ok(())
    }

    /// Decides whether this member may become the only voter. `members` and `removed` are the stored ones, `advertised_urls` its own, and
    /// `listed_urls` further ones at which its peers may run.
    pub async fn before_takeover(
        &self,
        ids: Metadata,
        members: &[Member],
        removed: &[MemberId],
        advertised_urls: &[String],
        listed_urls: Vec<String>,
    ) -> Result<Takeover, Objection> {
        let stored_urls = members.iter().flat_map(|member| member.peer_urls.clone());
        let urls: BTreeSet<_> = stored_urls.chain(listed_urls).collect();
        let kind = StartKind::Forced;
        let mut responses = self.ask(Announcement { kind, ids }, urls);
        // The peers connect to the stored URLs, so they never hear of a copy that runs elsewhere.
        let local = members.iter().find(|member| member.id == ids.node_id);
        if let Some(local) = local
            && !self
                .leads_here(&local.peer_urls, ids, advertised_urls)
                .await
        {
            return Ok(Takeover::Proceed);
        }
        let mut replies = Replies::new();
        let period = TAKEOVER_WAIT.max(self.request_timeout);
        let mut deadline = Instant::now() + period;
        let judge = |replies: &_| rules::judge_takeover(ids, members, replies);
        // An objection does not end the wait: the quorum may still answer, and another forced start must hear of this one.
        while let Ok(Some((url, reply))) = timeout_at(deadline, responses.next()).await {
            if reply
                .announces(StartKind::Replaying, ids.cluster_id)
                .is_some()
            {
                self.set_wait_reason(rules::Wait::Starting(url.clone()));
                deadline = Instant::now() + period;
            }
            if !matches!(reply, Reply::Unreachable(_)) {
                replies.insert(url, reply);
            }
            if judge(&replies) == Ok(Takeover::QuorumExists) {
                return Ok(Takeover::QuorumExists);
            }
        }
        let callers = self.callers.lock().clone().into_iter();
        let unasked = callers.filter(|url| !replies.contains_key(url));
        let ask = async |url: String| (url.clone(), self.ask_once(&url).await);
        let mut late_replies = join_all(unasked.map(ask)).await;
        // A member that has been removed is told so once this one runs.
        late_replies
            .retain(|(url, reply)| reply.member_at(url).is_none_or(|id| !removed.contains(&id)));
        replies.extend(late_replies);
        judge(&replies)
    }

    /// Whether one of these URLs is advertised by this process, or reaches its announcement.
    async fn leads_here(&self, urls: &[String], ids: Metadata, advertised_urls: &[String]) -> bool {
        if urls.iter().any(|url| advertised_urls.contains(url)) {
            return true;
        }
        let replies = join_all(urls.iter().map(|url| self.ask_once(url))).await;
        (replies.iter())
            .any(|reply| reply.announces(StartKind::Forced, ids.cluster_id) == Some(ids.node_id))
    }

    /// Publishes the announcement, and returns an endless stream of the answers at these URLs.
    fn ask(
        &self,
        announcement: Announcement,
        urls: BTreeSet<String>,
    ) -> SelectAll<BoxStream<'_, (String, Reply)>> {
        self.announcement.send_replace(Some(announcement));
        stream::select_all(urls.into_iter().map(|url| {
            let replies = stream::unfold((url, Duration::ZERO), move |(url, delay)| async move {
                sleep(delay).await;
                let reply = self.ask_once(&url).await;
                Some(((url.clone(), reply), (url, POLL_INTERVAL)))
            });
            replies.boxed()
        }))
    }

    async fn ask_once(&self, url: &str) -> Reply {
        let address = format!("{url}/members");
        let response = match self.peers.get(&address, self.request_timeout).await {
            Ok(response) => response,
            Err(error) => return Reply::Unreachable(error),
        };
        let header = response.headers().get(ANNOUNCEMENT_HEADER);
        match header.and_then(|text| Announcement::parse(text.to_str().ok()?)) {
            Some(announcement) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                Reply::Starting(announcement)
            }
            _ => join::parse_cluster(&response).map_or_else(
                |error| Reply::Unreachable(error.into_text()),
                Reply::Running,
            ),
        }
    }

    fn set_wait_reason(&self, reason: rules::Wait) {
        let text = reason.to_string();
        let mut logged = self.wait_reason.lock();
        let is_fresh = |(old, at): &(String, Instant)| *old == text && at.elapsed() < LOG_INTERVAL;
        if !logged.as_ref().is_some_and(is_fresh) {
            *logged = Some((text.clone(), Instant::now()));
            drop(logged);
            tracing::warn!(error = reason.errors(), "{text}");
            // This is best effort, and does nothing unless systemd has started the process.
            let _ = systemd::notify(&format!("STATUS=Starting: {text}"));
        }
    }
}
