//! Linearizable reads by ReadIndex (Raft thesis, §6.4), batched: waiting readers share one request to the leader.
//!
//! Invariant: an answer reaches only readers that arrived before its request was sent. etcd: etcdserver/v3_server.go,
//! `linearizableReadLoop`.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::Bytes;
use raft::StateRole;
use transport_core::{
    MemberId,
    raftpb::{Entry, EntryType, Message, MessageType},
};

use super::context::Context;
use crate::{ReadError, conf_change};

/// Maximum number of outstanding requests. Further readers wait for the next request.
const REQUESTS_MAX: usize = 2;
/// A second request is sent only after the first has waited this long. Each request costs up to six messages, and on a
/// fast network a second one saves no time.
const OVERLAP_AFTER: Duration = Duration::from_millis(10);
/// Maximum number of contexts that a retried request remembers. A response to an older one is ignored.
const CONTEXTS_MAX: usize = 8;
/// Maximum number of other members' requests that a leader queues. Further ones are dropped, and their senders retry.
const REMOTE_MAX: usize = 1024;

/// Who waits for an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Readers of this member, by their ticket in the raft loop.
    Local(u64),
    /// Another member, which gets its own context back.
    Remote { from: MemberId, context: Bytes },
}

struct Waiting {
    origin: Origin,
    since: Duration,
}

/// A read index request without an answer.
struct Request {
    /// The counters of its contexts; a repetition adds one.
    numbers: Vec<u64>,
    waiting: Vec<Waiting>,
    /// `Duration::MAX` if it must be repeated.
    sent_at: Duration,
}

/// The reads of one member.
///
/// All waiting readers share one request. Its context is unique: member, a number for this run of the process, and a
/// counter. A leader replaces the contexts of other members with its own, and restores them in its answers.
pub(crate) struct ReadIndex {
    member: MemberId,
    nonce: u64,
    counter: u64,
    retry: Duration,
    timeout: Duration,
    waiting: Vec<Waiting>,
    requests: VecDeque<Request>,
    /// Whether all open requests must be repeated.
    repeat_all: bool,
}

impl ReadIndex {
    /// `nonce` identifies this run of the process.
    pub(super) fn new(member: MemberId, nonce: u64, retry: Duration, timeout: Duration) -> Self {
        ReadIndex {
            member,
            nonce,
            counter: 0,
            retry,
            timeout,
            waiting: Vec::new(),
            requests: VecDeque::new(),
            repeat_all: false,
        }
    }

    pub(super) fn add(&mut self, now: Duration, origin: Origin) {
        if matches!(origin, Origin::Remote { .. }) {
            let open = self.requests.iter().flat_map(|r| &r.waiting);
            let mut pending = open.chain(&self.waiting).filter(|w| w.is_remote());
            let known = pending.clone().any(|w| w.origin == origin);
            if known || pending.nth(REMOTE_MAX - 1).is_some() {
                return;
            }
        }
        self.waiting.push(Waiting { origin, since: now });
    }

    /// Sends the requests that are due, if the leader can respond to them.
    pub(super) fn flush(&mut self, cx: &mut Context, now: Duration) {
        if !can_answer_reads(cx) {
            return;
        }
        while let Some(context) = self.next_request(now) {
            cx.raw.read_index(context);
        }
    }

    /// Passes a confirmed read index to the local readers and the other members that are waiting for it.
    pub(super) fn confirmed(&mut self, cx: &mut Context, context: &[u8], index: u64) {
        for origin in self.answered(context) {
            match origin {
                Origin::Local(ticket) => cx.effects.confirmed_reads.push((ticket, index)),
                Origin::Remote { from, context } => cx.effects.send.push(Message {
                    msg_type: MessageType::ReadIndexResponse as i32,
                    to: from.0,
                    from: cx.id().0,
                    term: cx.raw.raft.term,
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
        let (expired, slow) = self.tick(now);
        cx.metrics.slow_read_indexes.increment(slow as u64);
        if slow > 0 {
            let retry_timeout = cx.config.read_retry;
            tracing::warn!(
                ?retry_timeout,
                "waiting for ReadIndex response took too long, retrying"
            );
        }
        cx.metrics
            .read_indexes_failed
            .increment(expired.len() as u64);
        let failed = expired.into_iter().map(|id| (id, ReadError::Timeout));
        cx.effects.failed_reads.extend(failed);
    }

    /// The context of the next request to send, if there is one. Call it until it returns `None`, but only while a
    /// leader can answer.
    fn next_request(&mut self, now: Duration) -> Option<Vec<u8>> {
        if mem::take(&mut self.repeat_all) {
            self.repeat(|_| true);
        }
        let repeated = self
            .requests
            .iter_mut()
            .find(|r| r.sent_at == Duration::MAX);
        self.counter += 1;
        let number = self.counter;
        if let Some(request) = repeated {
            request.sent_at = now;
            if request.numbers.len() == CONTEXTS_MAX {
                request.numbers.remove(0);
            }
            request.numbers.push(number);
        } else if !self.waiting.is_empty() && self.may_ask(now) {
            self.requests.push_back(Request {
                numbers: vec![number],
                waiting: mem::take(&mut self.waiting),
                sent_at: now,
            });
        } else {
            return None;
        }
        Some(self.context(number))
    }

    /// A context for a request that no reader waits for.
    pub(super) fn unused_context(&mut self) -> Vec<u8> {
        self.counter += 1;
        self.context(self.counter)
    }

    /// Returns the readers that can use the answer to `context`: those of that request and of all earlier ones. Returns
    /// none for an unknown context.
    fn answered(&mut self, context: &[u8]) -> Vec<Origin> {
        let number = self.number(context);
        let at = number.and_then(|number| {
            self.requests
                .iter()
                .position(|r| r.numbers.contains(&number))
        });
        let Some(at) = at else {
            return Vec::new();
        };
        let requests = self.requests.drain(..=at);
        requests.flat_map(|r| r.waiting).map(|w| w.origin).collect()
    }

    /// Leader or term changed: repeats open requests, and drops those of other members, which repeat them themselves.
    pub(super) fn leader_changed(&mut self) {
        self.waiting.retain(|w| !w.is_remote());
        for request in &mut self.requests {
            request.waiting.retain(|w| !w.is_remote());
        }
        self.requests.retain(|r| !r.waiting.is_empty());
        self.repeat_all = !self.requests.is_empty();
    }

    /// Removes expired readers, and marks slow requests for repetition. Returns the expired tickets and the number of
    /// slow requests.
    fn tick(&mut self, now: Duration) -> (Vec<u64>, usize) {
        let timeout = self.timeout;
        let mut expired = Vec::new();
        let mut keep = |w: &Waiting| {
            let expires = now.saturating_sub(w.since) >= timeout;
            if let (true, Origin::Local(ticket)) = (expires, &w.origin) {
                expired.push(*ticket);
            }
            !expires
        };
        self.waiting.retain(&mut keep);
        for request in &mut self.requests {
            request.waiting.retain(&mut keep);
        }
        self.requests.retain(|r| !r.waiting.is_empty());
        let retry = self.retry;
        let slow =
            self.repeat(|r| r.sent_at != Duration::MAX && now.saturating_sub(r.sent_at) >= retry);
        (expired, slow)
    }

    fn may_ask(&self, now: Duration) -> bool {
        let is_slow = |last: &Request| now.saturating_sub(last.sent_at) >= OVERLAP_AFTER;
        self.requests.len() < REQUESTS_MAX && self.requests.back().is_none_or(is_slow)
    }

    fn repeat(&mut self, which: impl Fn(&Request) -> bool) -> usize {
        let mut count = 0;
        for request in self.requests.iter_mut().filter(|r| which(r)) {
            request.sent_at = Duration::MAX;
            count += 1;
        }
        count
    }

    fn context(&self, number: u64) -> Vec<u8> {
        [self.member.0, self.nonce, number]
            .iter()
            .flat_map(|part| part.to_be_bytes())
            .collect()
    }

    fn number(&self, context: &[u8]) -> Option<u64> {
        let (rest, number) = context.split_last_chunk::<8>()?;
        let number = u64::from_be_bytes(*number);
        (self.context(number)[..16] == *rest).then_some(number)
    }
}

/// Whether a leader can answer a read now. A new leader cannot before an entry of its term is committed: raft-rs
/// would drop the request silently. A removed leader cannot either: it would not ask the last other voter.
fn can_answer_reads(cx: &Context) -> bool {
    let raft = &cx.raw.raft;
    match raft.state {
        StateRole::Leader => raft.commit_to_current_term() && conf_change::is_voter(&cx.raw),
        StateRole::Follower => raft.leader_id != raft::INVALID_ID,
        StateRole::Candidate | StateRole::PreCandidate => false,
    }
}

impl Waiting {
    fn is_remote(&self) -> bool {
        matches!(self.origin, Origin::Remote { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Duration = Duration::from_millis(500);
    const TIMEOUT: Duration = Duration::from_secs(7);

    fn reads() -> ReadIndex {
        ReadIndex::new(MemberId(1), 77, RETRY, TIMEOUT)
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn remote(from: u64, context: &'static [u8]) -> Origin {
        Origin::Remote {
            from: MemberId(from),
            context: Bytes::from_static(context),
        }
    }

    #[test]
    fn all_waiting_reads_share_a_request_and_an_answer_covers_earlier_ones() {
        let mut reads = reads();
        assert_eq!(reads.next_request(at(0)), None);
        reads.add(at(0), Origin::Local(1));
        reads.add(at(0), remote(2, b"theirs"));
        let first = reads.next_request(at(0)).expect("two wait");
        reads.add(at(1), Origin::Local(2));
        assert_eq!(reads.next_request(at(9)), None, "the answer may be near");
        let second = reads.next_request(at(10)).expect("one waits");
        assert_ne!(first, second);
        reads.add(at(11), Origin::Local(3));
        assert_eq!(reads.next_request(at(30)), None, "two are under way");
        let done = reads.answered(&second);
        assert_eq!(
            done,
            [Origin::Local(1), remote(2, b"theirs"), Origin::Local(2)]
        );
        assert!(reads.answered(&first).is_empty(), "covered already");
        let third = reads.next_request(at(30)).expect("the last");
        assert_eq!(reads.answered(&third), [Origin::Local(3)]);
    }

    #[test]
    fn a_repeated_request_accepts_answers_to_old_and_new_context() {
        let mut reads = reads();
        reads.add(at(0), Origin::Local(1));
        let first = reads.next_request(at(0)).expect("one");
        assert_eq!(reads.tick(at(400)), (vec![], 0));
        assert_eq!(reads.next_request(at(400)), None);
        assert_eq!(reads.tick(at(500)), (vec![], 1));
        assert_eq!(reads.tick(at(501)), (vec![], 0), "counted once");
        let second = reads.next_request(at(501)).expect("again");
        assert_ne!(first, second);
        assert_eq!(reads.answered(&first), [Origin::Local(1)]);
        assert!(reads.answered(&second).is_empty());
    }

    #[test]
    fn a_new_leader_gets_open_requests_at_once_without_remote_reads() {
        let mut reads = reads();
        reads.add(at(0), remote(2, b"x"));
        reads.add(at(0), Origin::Local(1));
        let first = reads.next_request(at(0)).expect("asked");
        reads.add(at(0), remote(3, b"y"));
        reads.leader_changed();
        let second = reads.next_request(at(1)).expect("asked again");
        assert_ne!(first, second);
        assert_eq!(reads.next_request(at(1)), None);
        assert_eq!(reads.answered(&second), [Origin::Local(1)]);
    }

    #[test]
    fn reads_expire() {
        let mut reads = reads();
        reads.add(at(0), Origin::Local(1));
        reads.next_request(at(0));
        reads.add(at(10), Origin::Local(2));
        assert_eq!(reads.tick(TIMEOUT).0, [1]);
        assert_eq!(reads.tick(TIMEOUT + at(9)).0, [] as [u64; 0]);
        assert_eq!(reads.tick(TIMEOUT + at(10)).0, [2]);
    }

    #[test]
    fn foreign_contexts_and_repeated_remote_reads_are_ignored() {
        let mut reads = reads();
        reads.add(at(0), remote(2, b"x"));
        reads.add(at(0), remote(2, b"x"));
        let context = reads.next_request(at(0)).expect("asked");
        reads.add(at(0), remote(2, b"x"));
        assert!(reads.answered(b"").is_empty());
        assert!(reads.answered(&context[1..]).is_empty());
        let mut other_run = context.clone();
        other_run[9] ^= 1;
        assert!(reads.answered(&other_run).is_empty());
        assert_eq!(reads.answered(&context), [remote(2, b"x")]);
    }

    #[test]
    fn remote_reads_are_bounded() {
        let mut reads = reads();
        for i in 0..2 * REMOTE_MAX as u64 {
            let context = Bytes::copy_from_slice(&i.to_be_bytes());
            let from = MemberId(2);
            reads.add(at(0), Origin::Remote { from, context });
        }
        assert_eq!(reads.waiting.len(), REMOTE_MAX);
    }
}
