//! Linearizable reads by ReadIndex (Raft thesis, §6.4), batched: waiting readers share one request to the leader.
//!
//! Invariant: a response reaches only readers that arrived before its request was sent. etcd: etcdserver/v3_server.go,
//! `linearizableReadLoop`.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::Bytes;
use go_fmt::duration;
use raft::StateRole;
use transport_core::{
    MemberId,
    raftpb::{Entry, EntryType, Message, MessageType},
};

use super::context::Context;
use crate::{ReadError, conf_change};

/// Maximum number of outstanding requests. Further readers wait for the next request.
const MAX_REQUESTS: usize = 2;
/// A second request is sent only after the first has waited this long. Each request costs up to six messages, and on a
/// fast network a second one saves no time.
const OVERLAP_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of contexts that a retried request remembers. A response to an older one is ignored.
const MAX_CONTEXTS: usize = 8;
/// Maximum number of other members' requests that a leader queues. Further ones are dropped, and their senders retry.
const MAX_REMOTE_READS: usize = 1024;

/// The source of a read that is waiting for its read index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Readers of this member, by their ticket in the raft loop.
    Local(u64),
    /// Another member, which gets its own context back.
    Remote { from: MemberId, context: Bytes },
}

struct PendingRead {
    origin: Origin,
    queued_at: Duration,
}

/// A ReadIndex request that has no response yet.
struct Request {
    /// The counters in its contexts. Each retry adds one.
    counters: Vec<u64>,
    waiting: Vec<PendingRead>,
    /// `Duration::MAX` if the request must be retried.
    sent_at: Duration,
}

/// The reads of one member.
///
/// All waiting readers share one request. Its context is unique, and consists of the member ID, a nonce for this run of
/// the process, and a counter. A leader replaces the contexts of other members with its own, and restores them in its
/// responses.
pub(crate) struct ReadIndex {
    member: MemberId,
    nonce: u64,
    counter: u64,
    retry_interval: Duration,
    timeout: Duration,
    waiting: Vec<PendingRead>,
    requests: VecDeque<Request>,
    /// Whether all outstanding requests must be retried.
    retry_all: bool,
}

impl ReadIndex {
    /// `nonce` identifies this run of the process.
    pub(super) fn new(
        member: MemberId,
        nonce: u64,
        retry_interval: Duration,
        timeout: Duration,
    ) -> Self {
        ReadIndex {
            member,
            nonce,
            counter: 0,
            retry_interval,
            timeout,
            waiting: Vec::new(),
            requests: VecDeque::new(),
            retry_all: false,
        }
    }

    pub(super) fn add(&mut self, now: Duration, origin: Origin) {
        if matches!(origin, Origin::Remote { .. }) {
            let in_flight = self.requests.iter().flat_map(|r| &r.waiting);
            let mut pending = in_flight
                .chain(&self.waiting)
                .filter(|read| read.is_remote());
            let is_duplicate = pending.clone().any(|read| read.origin == origin);
            if is_duplicate || pending.nth(MAX_REMOTE_READS - 1).is_some() {
                return;
            }
        }
        self.waiting.push(PendingRead {
            origin,
            queued_at: now,
        });
    }

    /// Sends the requests that are due, if the leader can respond to them.
    pub(super) fn flush(&mut self, cx: &mut Context, now: Duration) {
        if !can_serve_reads(cx) {
            return;
        }
        while let Some(context) = self.next_request(now) {
            cx.raw_node.read_index(context);
        }
    }

    /// Passes a confirmed read index to the local readers and the other members that are waiting for it.
    pub(super) fn on_confirmed(&mut self, cx: &mut Context, context: &[u8], index: u64) {
        for origin in self.take_confirmed(context) {
            match origin {
                Origin::Local(ticket) => cx.effects.confirmed_reads.push((ticket, index)),
                Origin::Remote { from, context } => cx.effects.send.push(Message {
                    msg_type: MessageType::ReadIndexResponse as i32,
                    to: from.0,
                    from: cx.id().0,
                    term: cx.raw_node.raft.term,
                    index,
                    entries: vec![Entry {
                        entry_type: EntryType::Normal as i32,
                        data: context,
                        ..Entry::default()
                    }],
                    ..Message::default()
                }),
            }
        }
    }

    /// Fails the reads that have timed out, and schedules a retry for slow requests.
    pub(super) fn expire(&mut self, cx: &mut Context, now: Duration) {
        let (expired, slow_count) = self.tick(now);
        cx.metrics.slow_read_indexes.increment(slow_count as u64);
        if slow_count > 0 {
            let retry_timeout = cx.config.read_retry;
            tracing::warn!(
                retry_timeout = %duration::format(retry_timeout),
                "waiting for ReadIndex response took too long, retrying"
            );
        }
        cx.metrics
            .read_indexes_failed
            .increment(expired.len() as u64);
        let failed = expired.into_iter().map(|id| (id, ReadError::Timeout));
        cx.effects.failed_reads.extend(failed);
    }

    /// Returns the context of the next request to send, if there is one. Call it until it returns `None`, but only
    /// while a leader can respond.
    fn next_request(&mut self, now: Duration) -> Option<Vec<u8>> {
        if mem::take(&mut self.retry_all) {
            self.mark_for_retry(|_| true);
        }
        let to_retry = self
            .requests
            .iter_mut()
            .find(|r| r.sent_at == Duration::MAX);
        self.counter += 1;
        let counter = self.counter;
        if let Some(request) = to_retry {
            request.sent_at = now;
            if request.counters.len() == MAX_CONTEXTS {
                request.counters.remove(0);
            }
            request.counters.push(counter);
        } else if !self.waiting.is_empty() && self.may_send_request(now) {
            self.requests.push_back(Request {
                counters: vec![counter],
                waiting: mem::take(&mut self.waiting),
                sent_at: now,
            });
        } else {
            return None;
        }
        Some(self.context(counter))
    }

    /// A context for a request that no reader waits for.
    pub(super) fn unused_context(&mut self) -> Vec<u8> {
        self.counter += 1;
        self.context(self.counter)
    }

    /// Returns the readers that can use the response to `context`: those of that request and of all earlier ones.
    /// Returns none for an unknown context.
    fn take_confirmed(&mut self, context: &[u8]) -> Vec<Origin> {
        let counter = self.parse_counter(context);
        let position = counter.and_then(|counter| {
            self.requests
                .iter()
                .position(|r| r.counters.contains(&counter))
        });
        let Some(position) = position else {
            return Vec::new();
        };
        let requests = self.requests.drain(..=position);
        requests
            .flat_map(|r| r.waiting)
            .map(|read| read.origin)
            .collect()
    }

    /// Handles a change of leader or term. Retries outstanding requests, and drops those of other members, which retry
    /// on their own.
    pub(super) fn on_leader_change(&mut self) {
        self.waiting.retain(|read| !read.is_remote());
        for request in &mut self.requests {
            request.waiting.retain(|read| !read.is_remote());
        }
        self.requests.retain(|r| !r.waiting.is_empty());
        self.retry_all = !self.requests.is_empty();
    }

    /// Removes expired readers, and marks slow requests for a retry. Returns the expired tickets and the number of slow
    /// requests.
    fn tick(&mut self, now: Duration) -> (Vec<u64>, usize) {
        let timeout = self.timeout;
        let mut expired = Vec::new();
        let mut is_live = |read: &PendingRead| {
            let is_expired = now.saturating_sub(read.queued_at) >= timeout;
            if let (true, Origin::Local(ticket)) = (is_expired, &read.origin) {
                expired.push(*ticket);
            }
            !is_expired
        };
        self.waiting.retain(&mut is_live);
        for request in &mut self.requests {
            request.waiting.retain(&mut is_live);
        }
        self.requests.retain(|r| !r.waiting.is_empty());
        let retry_interval = self.retry_interval;
        let slow_count = self.mark_for_retry(|r| {
            r.sent_at != Duration::MAX && now.saturating_sub(r.sent_at) >= retry_interval
        });
        (expired, slow_count)
    }

    fn may_send_request(&self, now: Duration) -> bool {
        let is_slow = |last: &Request| now.saturating_sub(last.sent_at) >= OVERLAP_DELAY;
        self.requests.len() < MAX_REQUESTS && self.requests.back().is_none_or(is_slow)
    }

    fn mark_for_retry(&mut self, predicate: impl Fn(&Request) -> bool) -> usize {
        let mut count = 0;
        for request in self.requests.iter_mut().filter(|r| predicate(r)) {
            request.sent_at = Duration::MAX;
            count += 1;
        }
        count
    }

    fn context(&self, counter: u64) -> Vec<u8> {
        [self.member.0, self.nonce, counter]
            .iter()
            .flat_map(|part| part.to_be_bytes())
            .collect()
    }

    fn parse_counter(&self, context: &[u8]) -> Option<u64> {
        let (rest, counter) = context.split_last_chunk::<8>()?;
        let counter = u64::from_be_bytes(*counter);
        (self.context(counter)[..16] == *rest).then_some(counter)
    }
}

/// Returns whether a leader can serve a read now. A new leader cannot until an entry of its term is committed, because
/// raft-rs would silently drop the request. A removed leader cannot either, because it would not query the last other
/// voter.
fn can_serve_reads(cx: &Context) -> bool {
    let raft = &cx.raw_node.raft;
    match raft.state {
        StateRole::Leader => raft.commit_to_current_term() && conf_change::is_voter(&cx.raw_node),
        StateRole::Follower => raft.leader_id != raft::INVALID_ID,
        StateRole::Candidate | StateRole::PreCandidate => false,
    }
}

impl PendingRead {
    fn is_remote(&self) -> bool {
        matches!(self.origin, Origin::Remote { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Duration = Duration::from_millis(500);
    const TIMEOUT: Duration = Duration::from_secs(7);

    fn new_read_index() -> ReadIndex {
        ReadIndex::new(MemberId(1), 77, RETRY, TIMEOUT)
    }

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn remote(from: u64, context: &'static [u8]) -> Origin {
        Origin::Remote {
            from: MemberId(from),
            context: Bytes::from_static(context),
        }
    }

    #[test]
    fn waiting_reads_share_a_request_and_a_response_covers_earlier_requests() {
        let mut reads = new_read_index();
        assert_eq!(reads.next_request(millis(0)), None);
        reads.add(millis(0), Origin::Local(1));
        reads.add(millis(0), remote(2, b"theirs"));
        let first = reads.next_request(millis(0)).expect("two wait");
        reads.add(millis(1), Origin::Local(2));
        assert_eq!(
            reads.next_request(millis(9)),
            None,
            "the answer may be near"
        );
        let second = reads.next_request(millis(10)).expect("one waits");
        assert_ne!(first, second);
        reads.add(millis(11), Origin::Local(3));
        assert_eq!(reads.next_request(millis(30)), None, "two are under way");
        let confirmed = reads.take_confirmed(&second);
        assert_eq!(
            confirmed,
            [Origin::Local(1), remote(2, b"theirs"), Origin::Local(2)]
        );
        assert!(reads.take_confirmed(&first).is_empty(), "covered already");
        let third = reads.next_request(millis(30)).expect("the last");
        assert_eq!(reads.take_confirmed(&third), [Origin::Local(3)]);
    }

    #[test]
    fn a_retried_request_accepts_responses_to_its_old_and_new_contexts() {
        let mut reads = new_read_index();
        reads.add(millis(0), Origin::Local(1));
        let first = reads.next_request(millis(0)).expect("one");
        assert_eq!(reads.tick(millis(400)), (vec![], 0));
        assert_eq!(reads.next_request(millis(400)), None);
        assert_eq!(reads.tick(millis(500)), (vec![], 1));
        assert_eq!(reads.tick(millis(501)), (vec![], 0), "counted once");
        let second = reads.next_request(millis(501)).expect("again");
        assert_ne!(first, second);
        assert_eq!(reads.take_confirmed(&first), [Origin::Local(1)]);
        assert!(reads.take_confirmed(&second).is_empty());
    }

    #[test]
    fn a_leader_change_retries_local_reads_immediately_and_drops_remote_ones() {
        let mut reads = new_read_index();
        reads.add(millis(0), remote(2, b"x"));
        reads.add(millis(0), Origin::Local(1));
        let first = reads.next_request(millis(0)).expect("asked");
        reads.add(millis(0), remote(3, b"y"));
        reads.on_leader_change();
        let second = reads.next_request(millis(1)).expect("asked again");
        assert_ne!(first, second);
        assert_eq!(reads.next_request(millis(1)), None);
        assert_eq!(reads.take_confirmed(&second), [Origin::Local(1)]);
    }

    #[test]
    fn pending_reads_expire_after_the_timeout() {
        let mut reads = new_read_index();
        reads.add(millis(0), Origin::Local(1));
        reads.next_request(millis(0));
        reads.add(millis(10), Origin::Local(2));
        assert_eq!(reads.tick(TIMEOUT).0, [1]);
        assert_eq!(reads.tick(TIMEOUT + millis(9)).0, [] as [u64; 0]);
        assert_eq!(reads.tick(TIMEOUT + millis(10)).0, [2]);
    }

    #[test]
    fn foreign_contexts_and_repeated_remote_reads_are_ignored() {
        let mut reads = new_read_index();
        reads.add(millis(0), remote(2, b"x"));
        reads.add(millis(0), remote(2, b"x"));
        let context = reads.next_request(millis(0)).expect("asked");
        reads.add(millis(0), remote(2, b"x"));
        assert!(reads.take_confirmed(b"").is_empty());
        assert!(reads.take_confirmed(&context[1..]).is_empty());
        let mut other_run = context.clone();
        other_run[9] ^= 1;
        assert!(reads.take_confirmed(&other_run).is_empty());
        assert_eq!(reads.take_confirmed(&context), [remote(2, b"x")]);
    }

    #[test]
    fn remote_reads_are_bounded() {
        let mut reads = new_read_index();
        for i in 0..2 * MAX_REMOTE_READS as u64 {
            let context = Bytes::copy_from_slice(&i.to_be_bytes());
            let from = MemberId(2);
            reads.add(millis(0), Origin::Remote { from, context });
        }
        assert_eq!(reads.waiting.len(), MAX_REMOTE_READS);
    }
}
