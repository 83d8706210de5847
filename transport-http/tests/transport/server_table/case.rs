//! A request to the peer port, and the expected response.

use transport_core::raftpb::Message;
use transport_http::ProcessError;

use super::{
    Member,
    common::raw::{Head, RawConnection, request},
};

/// A check in one of etcd's handlers, numbered from 1 in the handler's order. The number after the last check stands
/// for success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// Versions and cluster. Every handler checks them after the method.
    Compatibility(u8),
    /// GET `/raft/stream/…`.
    Stream(u8),
    /// POST `/raft`.
    Pipeline(u8),
    /// POST `/raft/snapshot`.
    Snapshot(u8),
    /// `/raft/probing`.
    Probing(u8),
    /// All other paths.
    OtherPath(u8),
}

impl Rule {
    /// This rule and the ones before it.
    pub(crate) fn up_to(self) -> impl Iterator<Item = Rule> {
        let (rule, last): (fn(u8) -> Rule, u8) = match self {
            Rule::Compatibility(last) => (Rule::Compatibility, last),
            Rule::Stream(last) => (Rule::Stream, last),
            Rule::Pipeline(last) => (Rule::Pipeline, last),
            Rule::Snapshot(last) => (Rule::Snapshot, last),
            Rule::Probing(last) => (Rule::Probing, last),
            Rule::OtherPath(last) => (Rule::OtherPath, last),
        };
        (1..=last).map(rule)
    }
}

/// A request and its expected response.
pub(crate) struct Case {
    pub rule: Rule,
    pub name: &'static str,
    method: &'static str,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
    /// Number of bytes included in `Content-Length` that are not sent before the sender closes its side.
    missing_bytes: usize,
    /// The result of `Raft::process`.
    pub raft_result: Result<(), ProcessError>,
    status: u16,
    expected_body: ExpectedBody,
    /// Expected headers with their values. With an empty value, the header must be missing.
    expected_headers: Vec<(&'static str, &'static str)>,
    /// The exact names of all headers.
    header_names: Option<Vec<&'static str>>,
    /// The message that must reach raft.
    pub delivered: Option<Message>,
    /// The member that must be a remote afterwards.
    pub expected_remote: Option<u64>,
}

/// The expected body of a response.
enum ExpectedBody {
    Text(String),
    /// The beginning and the end of the body. The text between them varies.
    PrefixAndSuffix(&'static str, &'static str),
    /// The first chunk of a streaming body.
    Streaming(&'static [u8]),
}

pub(crate) const PLAIN: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
const NOSNIFF: (&str, &str) = ("x-content-type-options", "nosniff");

/// A request from a compatible peer that gets an error text in response. The builder methods below adjust it.
pub(crate) fn case(
    rule: Rule,
    name: &'static str,
    method: &'static str,
    path: impl ToString,
    status: u16,
    text: impl ToString,
) -> Case {
    Case {
        rule,
        name,
        method,
        path: path.to_string(),
        headers: Vec::new(),
        body: Vec::new(),
        missing_bytes: 0,
        raft_result: Ok(()),
        status,
        expected_body: ExpectedBody::Text(text.to_string()),
        expected_headers: vec![PLAIN, NOSNIFF],
        header_names: None,
        delivered: None,
        expected_remote: None,
    }
}

impl Case {
    /// Changes the headers of the request. An empty value removes a header.
    pub(crate) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(crate) fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    pub(crate) fn missing_bytes(mut self, bytes: usize) -> Self {
        self.missing_bytes = bytes;
        self
    }

    pub(crate) fn raft_error(mut self, error: ProcessError) -> Self {
        self.raft_result = Err(error);
        self
    }

    pub(crate) fn expect_prefix_and_suffix(
        mut self,
        prefix: &'static str,
        suffix: &'static str,
    ) -> Self {
        self.expected_body = ExpectedBody::PrefixAndSuffix(prefix, suffix);
        self
    }

    pub(crate) fn expect_first_chunk(mut self, first_chunk: &'static [u8]) -> Self {
        self.expected_body = ExpectedBody::Streaming(first_chunk);
        self
    }

    /// Expects these headers in addition to the default error headers.
    pub(crate) fn expect_headers(mut self, expected: &[(&'static str, &'static str)]) -> Self {
        self.expected_headers.extend(expected);
        self
    }

    /// Expects these headers instead of the default error headers.
    pub(crate) fn expect_only_headers(mut self, expected: &[(&'static str, &'static str)]) -> Self {
        self.expected_headers = expected.to_vec();
        self
    }

    pub(crate) fn expect_header_names(mut self, names: &[&'static str]) -> Self {
        self.header_names = Some(names.to_vec());
        self
    }

    pub(crate) fn delivers(mut self, message: Message) -> Self {
        self.delivered = Some(message);
        self
    }

    pub(crate) fn adds_remote(mut self, id: u64) -> Self {
        self.expected_remote = Some(id);
        self
    }

    /// The name for failed assertions.
    pub(crate) fn label(&self) -> String {
        let Case { rule, name, .. } = self;
        format!("{rule:?}, {name} ({} {})", self.method, self.path)
    }

    /// Sends the request and checks the response.
    pub(crate) async fn check(&self, member: &Member) {
        let label = self.label();
        let mut raw = self.send_request(member).await;
        let head = raw.read_head().await;
        let head = head.unwrap_or_else(|| panic!("{label}: no answer"));
        assert_eq!(head.status(), self.status, "{label}: {head:?}");
        self.check_headers(&head);
        match &self.expected_body {
            ExpectedBody::Text(text) => {
                let body = raw.read_body(&head).await;
                assert_eq!(String::from_utf8_lossy(&body), *text, "{label}");
            }
            ExpectedBody::PrefixAndSuffix(prefix, suffix) => {
                let body = String::from_utf8(raw.read_body(&head).await).unwrap();
                let is_match = body.starts_with(prefix) && body.ends_with(suffix);
                assert!(
                    is_match && body.len() > prefix.len() + suffix.len(),
                    "{label}: {body}"
                );
            }
            ExpectedBody::Streaming(first_chunk) => {
                let chunk = raw.read_chunk().await.unwrap();
                assert_eq!(chunk.as_deref(), Some(*first_chunk), "{label}");
            }
        }
    }

    async fn send_request(&self, member: &Member) -> RawConnection {
        let headers = self.headers.iter();
        let mut headers: Vec<_> = headers
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let length = (self.body.len() + self.missing_bytes).to_string();
        if self.method != "GET" {
            headers.push(("Content-Length", &length));
        }
        let mut raw = RawConnection::connect(member.address).await;
        let head = request(self.method, &self.path, &headers);
        raw.write([head.as_bytes(), &self.body].concat()).await;
        if self.missing_bytes > 0 {
            raw.shutdown().await;
        }
        raw
    }

    fn check_headers(&self, head: &Head) {
        let label = self.label();
        for (name, value) in &self.expected_headers {
            let actual = head.header(name).unwrap_or_default();
            assert_eq!(actual, *value, "{label}: {name}");
        }
        if let Some(expected) = &self.header_names {
            let lines = head.text.lines().skip(1);
            let mut names: Vec<_> = lines
                .filter_map(|line| Some(line.split_once(':')?.0))
                .collect();
            names.sort_unstable();
            assert_eq!(names, *expected, "{label}");
        }
        assert!(head.header("date").is_some(), "{label}");
        assert_ne!(head.status(), 403, "{label}: a Go member would stop");
    }
}
