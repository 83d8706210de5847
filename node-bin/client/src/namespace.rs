//! Key namespacing: adds a prefix to every key in a request and strips it from every key in a response (etcd:
//! client/v3/namespace).
//!
//! Invariant: no key-value request can reach a key outside the prefix, and no response contains such a key.

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{request_op::Request, response_op::Response, watch_request::RequestUnion, *},
    mvccpb::KeyValue,
    v3electionpb::*,
    v3lockpb::*,
};
use prost::Message;
use tonic::Code;

use crate::{
    Error, Result,
    range::{OPEN_END, prefix_end},
};

/// Rewrites the keys in an encoded message.
type Rewrite = fn(&Namespace, Bytes) -> Result<Bytes, prost::DecodeError>;
/// The rewrites for a method's requests and for its responses.
type Rewrites = (Option<Rewrite>, Option<Rewrite>);

/// Generates `rewrites_of` from the method table. A message that has keys but does not implement [`Keys`] is a compile
/// error.
macro_rules! rewrites {
    (Unconfined $q:ident $a:ident) => { return None };
    (Neither $q:ident $a:ident) => { (None, None) };
    (Request $q:ident $a:ident) => { (Some(rewrite::<$q>), None) };
    (Response $q:ident $a:ident) => { (None, Some(rewrite::<$a>)) };
    (Both $q:ident $a:ident) => { (Some(rewrite::<$q>), Some(rewrite::<$a>)) };
    ($($path:literal $_t:ident $_b:ident $_l:ident $_e:ident $keys:ident $_r:ident $_impl:tt $q:ident $a:ident $_handler:tt $_routes:tt)*) => {
        fn rewrites_of(path: &str) -> Option<Rewrites> {
            let rewrites: Rewrites = match path {
                $($path => rewrites!($keys $q $a),)*
                _ => return None,
            };
            Some(rewrites)
        }
    };
}

kvstore_pb::with_method_table!(rewrites);

/// A key prefix. An empty prefix means no namespace.
#[derive(Clone, Default)]
pub struct Namespace(pub Bytes);

impl Namespace {
    /// Adds the prefix to the keys in a request. Unknown methods are rejected, because their requests might contain
    /// keys.
    pub fn request(&self, path: &str, request: Bytes) -> Result<Bytes> {
        match self.rewrites(path)?.0 {
            Some(rewrite) => rewrite(self, request).map_err(|error| {
                Error::status(
                    Code::Internal,
                    format!("grpc: error unmarshalling request: {error}"),
                )
            }),
            None => Ok(request),
        }
    }

    /// Strips the prefix from the keys in a response.
    pub fn response(&self, path: &str, response: Bytes) -> Result<Bytes> {
        match self.rewrites(path)?.1 {
            Some(rewrite) => rewrite(self, response).map_err(Error::malformed),
            None => Ok(response),
        }
    }

    /// Whether this method's responses need to be rewritten.
    pub fn changes_responses(&self, path: &str) -> bool {
        !matches!(self.rewrites(path), Ok((_, None)))
    }

    fn rewrites(&self, path: &str) -> Result<Rewrites> {
        if self.0.is_empty() {
            return Ok((None, None));
        }
        rewrites_of(path).ok_or_else(|| {
            let text = format!("unknown method {path} in a namespace");
            Error::status(Code::Unimplemented, text)
        })
    }

    /// Prepends the prefix to a key.
    pub fn add(&self, key: &mut Bytes) {
        *key = [&self.0[..], key].concat().into();
    }

    /// Adds the prefix to a key range. An empty key is left unchanged, so that the member still rejects the request.
    fn add_to_range(&self, key: &mut Bytes, end: &mut Bytes) {
        if self.0.is_empty() || key.is_empty() {
            return;
        }
        self.add(key);
        if *end == OPEN_END {
            *end = prefix_end(&self.0);
        } else if !end.is_empty() {
            self.add(end);
        }
    }

    fn add_to_leader(&self, leader: &mut Option<LeaderKey>) {
        if let Some(leader) = leader {
            self.add(&mut leader.name);
            self.add(&mut leader.key);
        }
    }

    fn strip(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    fn strip_all<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        pairs.into_iter().for_each(|pair| self.strip(&mut pair.key));
    }
}

fn rewrite<M: Keys>(namespace: &Namespace, message: Bytes) -> Result<Bytes, prost::DecodeError> {
    let mut message = M::decode(message)?;
    message.translate(namespace);
    Ok(message.encode_to_vec().into())
}

/// A message that contains keys. The prefix is added to requests and stripped from responses.
pub trait Keys: Message + Default {
    /// Adds or removes the prefix.
    fn translate(&mut self, namespace: &Namespace);
}

macro_rules! keys {
    (|$namespace:ident, $message:ident| $($kind:ty => $translation:expr,)*) => {$(
        impl Keys for $kind {
            fn translate(&mut self, $namespace: &Namespace) {
                let $message = self;
                $translation
            }
        }
    )*};
}

keys! { |namespace, it|
    RangeRequest => namespace.add_to_range(&mut it.key, &mut it.range_end),
    PutRequest => namespace.add_to_range(&mut it.key, &mut Bytes::new()),
    DeleteRangeRequest => namespace.add_to_range(&mut it.key, &mut it.range_end),
    WatchCreateRequest => {
        // In a watch, the member interprets an empty key as the smallest possible key.
        if it.key.is_empty() {
            it.key = OPEN_END.into();
        }
        namespace.add_to_range(&mut it.key, &mut it.range_end);
    },
    WatchRequest => if let Some(RequestUnion::CreateRequest(create)) = &mut it.request_union {
        create.translate(namespace);
    },
    LockRequest => namespace.add(&mut it.name),
    UnlockRequest => namespace.add(&mut it.key),
    CampaignRequest => namespace.add(&mut it.name),
    LeaderRequest => namespace.add(&mut it.name),
    ProclaimRequest => namespace.add_to_leader(&mut it.leader),
    ResignRequest => namespace.add_to_leader(&mut it.leader),

    RangeResponse => namespace.strip_all(&mut it.kvs),
    RangeStreamResponse => it.range_response.iter_mut().for_each(|part| part.translate(namespace)),
    PutResponse => namespace.strip_all(&mut it.prev_kv),
    DeleteRangeResponse => namespace.strip_all(&mut it.prev_kvs),
    WatchResponse => for event in &mut it.events {
        namespace.strip_all(event.kv.iter_mut().chain(&mut event.prev_kv));
    },
    LeaseTimeToLiveResponse => {
        it.keys.retain(|key| key.starts_with(&namespace.0));
        it.keys.iter_mut().for_each(|key| namespace.strip(key));
    },
    LockResponse => namespace.strip(&mut it.key),
    CampaignResponse => if let Some(leader) = &mut it.leader {
        namespace.strip(&mut leader.name);
        namespace.strip(&mut leader.key);
    },
    LeaderResponse => namespace.strip_all(&mut it.kv),
}

impl Keys for TxnRequest {
    fn translate(&mut self, namespace: &Namespace) {
        for compare in &mut self.compare {
            namespace.add_to_range(&mut compare.key, &mut compare.range_end);
        }
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => range.translate(namespace),
                Some(Request::RequestPut(put)) => put.translate(namespace),
                Some(Request::RequestDeleteRange(delete)) => delete.translate(namespace),
                Some(Request::RequestTxn(txn)) => txn.translate(namespace),
                None => {}
            }
        }
    }
}

impl Keys for TxnResponse {
    fn translate(&mut self, namespace: &Namespace) {
        for result in &mut self.responses {
            match &mut result.response {
                Some(Response::ResponseRange(range)) => range.translate(namespace),
                Some(Response::ResponsePut(put)) => put.translate(namespace),
                Some(Response::ResponseDeleteRange(delete)) => delete.translate(namespace),
                Some(Response::ResponseTxn(txn)) => txn.translate(namespace),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_unknown_method_is_rejected_only_if_a_namespace_is_set() {
        let rewrite_request =
            |prefix: &'static str, path| Namespace(prefix.into()).request(path, Bytes::new());
        assert!(rewrite_request("", "/etcdserverpb.KV/Scan").is_ok());
        assert!(rewrite_request("n/", "/etcdserverpb.KV/Compact").is_ok());
        assert_matches!(
            rewrite_request("n/", "/etcdserverpb.KV/Scan"),
            Err(Error::Status {
                code: Code::Unimplemented,
                ..
            })
        );
    }

    #[test]
    fn key_ranges_are_confined_to_the_namespace_prefix() {
        for (range, expected) in [
            (("a", ""), ("n/a", "")),
            (("a", "b"), ("n/a", "n/b")),
            (("\0", "\0"), ("n/\0", "n0")),
            (("", "z"), ("", "z")),
            (("", ""), ("", "")),
        ] {
            let mut key = range.0.into();
            let mut end = range.1.into();
            Namespace("n/".into()).add_to_range(&mut key, &mut end);
            assert_eq!((key, end), (expected.0.into(), expected.1.into()));
        }
    }
}
