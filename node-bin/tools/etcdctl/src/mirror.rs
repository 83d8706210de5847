//! `make-mirror`: copies keys to another cluster, then mirrors subsequent changes.

use std::time::Duration;

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
        request_op::Request,
    },
    mvccpb::{Event, event::EventType},
};
use node_cli::{client::SHORT_TIMEOUT, password::Input};
use node_client::{Client, Watch, keys::prefix};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::{
    Context, Failure, Outcome,
    options::{Number, Switch, Text},
    print, retry_transient,
};

/// Interval at which the number of copied keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Number of keys in one request.
const MAX_KEYS: i64 = 1000;

pub(crate) async fn make_mirror(cx: Context) -> Outcome {
    let option_bytes = |name| Bytes::copy_from_slice(cx.args.option(name).as_bytes());
    let prefix = option_bytes(Text::Prefix);
    let new_prefix = option_bytes(Text::DestPrefix);
    let new_prefix = match (cx.args.is_set(Switch::NoDestPrefix), new_prefix.is_empty()) {
        (true, false) => {
            let text =
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Failure::arguments(text));
        }
        (false, true) => prefix.clone(),
        _ => new_prefix,
    };
    let options = [
        Text::DestCacert,
        Text::DestCert,
        Text::DestKey,
        Text::DestUser,
        Text::DestPassword,
    ];
    let options =
        options.map(|name| Some(cx.args.option(name).to_owned()).filter(|value| !value.is_empty()));
    let is_insecure = cx.args.is_set(Switch::DestInsecureTransport);
    let destination = cx
        .connection
        .destination(cx.args.positional_text(0), options, is_insecure);
    let mut mirror = Mirror {
        destination: destination.client(SHORT_TIMEOUT, Input::Unused)?,
        prefix,
        new_prefix,
        operations_max: match cx.args.number(Number::MaxTxnOps) {
            ..=0 => usize::MAX,
            max => max as usize,
        },
        copied: 0,
    };
    let revision = match cx.args.number(Number::Rev) {
        0 | 1 => mirror.copy_all(&cx.client).await?,
        revision => revision - 1,
    };
    mirror.follow(&cx.client, revision).await
}

/// Mirrors a range of keys.
struct Mirror {
    destination: Client,
    prefix: Bytes,
    /// The prefix that keys get in the destination cluster, in place of `prefix`.
    new_prefix: Bytes,
    /// Maximum number of operations per transaction.
    operations_max: usize,
    copied: u64,
}

impl Mirror {
    fn new_key(&self, key: &[u8]) -> Bytes {
        let rest = key.trim_prefix(&*self.prefix);
        [&self.new_prefix, rest].concat().into()
    }

    /// Copies all keys at the latest revision, and returns that revision.
    async fn copy_all(&mut self, source: &Client) -> Outcome<i64> {
        let (mut key, range_end) = prefix(&self.prefix);
        let mut revision = 0;
        loop {
            let request = RangeRequest {
                key,
                range_end: range_end.clone(),
                limit: MAX_KEYS,
                revision,
                ..RangeRequest::default()
            };
            let response = source.call(request).await?;
            if revision == 0 {
                revision = response.header.map_or(0, |header| header.revision);
            }
            let last = response.kvs.last().map(|pair| pair.key.clone());
            for pair in response.kvs {
                let put = PutRequest {
                    key: self.new_key(&pair.key),
                    value: pair.value,
                    ..PutRequest::default()
                };
                self.destination.call(put).await?;
                self.copied += 1;
            }
            match last.filter(|_| response.more) {
                Some(last) => key = [&*last, b"\0"].concat().into(),
                None => return Ok(revision),
            }
        }
    }

    /// Replays every change after `revision`, grouping the changes of each revision into a transaction.
    async fn follow(&mut self, source: &Client, revision: i64) -> Outcome {
        let (key, range_end) = prefix(&self.prefix);
        let mut watch = Watch::new(
            source,
            WatchCreateRequest {
                key,
                range_end,
                start_revision: revision + 1,
                ..WatchCreateRequest::default()
            },
        )
        .resume_like_etcd();
        let mut report = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
        report.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let response = tokio::select! {
                response = retry_transient(async || watch.next().await, |_| true) => response?,
                _ = report.tick() => {
                    print(format!("{}\n", self.copied))?;
                    continue;
                }
            };
            if response.canceled {
                let text = "etcdserver: mvcc: required revision has been compacted";
                return Err(Failure::new(1, text));
            }
            let revision = |event: &Event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
            for events in response
                .events
                .chunk_by(|previous, next| revision(previous) == revision(next))
            {
                for events in events.chunks(self.operations_max) {
                    let success = events.iter().map(|event| self.operation(event)).collect();
                    let txn = TxnRequest {
                        success,
                        ..TxnRequest::default()
                    };
                    self.destination.call(txn).await?;
                    self.copied += events.len() as u64;
                }
            }
        }
    }

    fn operation(&self, event: &Event) -> RequestOp {
        let pair = event.kv.clone().unwrap_or_default();
        let key = self.new_key(&pair.key);
        let request = match event.r#type() {
            EventType::Put => Request::RequestPut(PutRequest {
                key,
                value: pair.value,
                ..PutRequest::default()
            }),
            EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        };
        RequestOp {
            request: Some(request),
        }
    }
}
