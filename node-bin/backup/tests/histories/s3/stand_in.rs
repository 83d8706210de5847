//! A service with the API of S3, on a network in memory. Every host leads to it, so no test opens a socket.
//!
//! It checks no signature. The tests of the server do that with MinIO.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Method, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use node_backup::{Archive, BackupError, Destination};
use parking_lot::Mutex;
use transport_http::net::{BoxFuture, BoxIo, Connector, PeerUrl};

pub(super) type Variables<'a> = &'a [(&'a str, &'a str)];
/// A status and a body.
pub(super) type Answer = (u16, String);
/// Sees each request first, and may change it or answer it.
type Quirk = Box<dyn FnMut(&mut Request) -> Option<Answer> + Send>;

const URL: &str = "s3://backups/etcd";
pub(super) const KEYS: Variables = &[
    ("AWS_ACCESS_KEY_ID", "id"),
    ("AWS_SECRET_ACCESS_KEY", "secret"),
];

#[derive(Clone)]
pub(super) struct Request {
    pub method: Method,
    pub path: String,
    pub query: HashMap<String, String>,
    pub headers: HeaderMap,
}

impl Request {
    pub(super) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| value.to_str().unwrap())
    }

    pub(super) fn has(&self, header: &str) -> bool {
        self.headers.contains_key(header)
    }
}

pub(super) fn refusal(status: u16, code: &str) -> Answer {
    let body = format!("<Error><Code>{code}</Code><Message>no</Message></Error>");
    (status, body)
}

#[derive(Default)]
pub(super) struct StandIn {
    pub objects: Mutex<BTreeMap<String, Bytes>>,
    parts: Mutex<HashMap<String, Vec<u8>>>,
    quirk: Mutex<Option<Quirk>>,
    pub requests: Mutex<Vec<Request>>,
    pub dialled: Mutex<Vec<String>>,
    /// Whether a host that begins with the bucket's name selects it.
    pub has_virtual_hosts: bool,
    in_flight: AtomicUsize,
    pub most_in_flight: AtomicUsize,
    /// Requests for segments wait until this many have been in flight.
    pub awaited: AtomicUsize,
}

struct Network(Arc<StandIn>);

impl Connector for Network {
    fn connect<'a>(&'a self, url: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        self.0.dialled.lock().push(url.authority().into());
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let service = self.0.clone();
        let service = service_fn(move |request| service.clone().serve(request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(theirs), service));
        Box::pin(async { Ok(Box::new(ours) as BoxIo) })
    }
}

fn environment(given: Variables<'_>) -> impl Fn(&str) -> Option<String> {
    move |name| {
        let mut all = given
            .iter()
            .chain(&[("AWS_ENDPOINT_URL", "http://s3.test")]);
        Some(all.find(|(own, _)| *own == name)?.1.into())
    }
}

impl StandIn {
    pub(super) fn with_virtual_hosts(has_virtual_hosts: bool) -> Arc<StandIn> {
        Arc::new(StandIn {
            has_virtual_hosts,
            ..StandIn::default()
        })
    }

    pub(super) fn behave(
        &self,
        quirk: impl FnMut(&mut Request) -> Option<Answer> + Send + 'static,
    ) {
        *self.quirk.lock() = Some(Box::new(quirk));
    }

    pub(super) fn destination(
        self: &Arc<Self>,
        given: Variables<'_>,
    ) -> Result<Destination, BackupError> {
        Destination::open(
            URL,
            &[],
            &environment(given),
            Arc::new(Network(self.clone())),
        )
    }

    pub(super) fn archive(self: &Arc<Self>, given: Variables<'_>) -> Archive {
        let network = Arc::new(Network(self.clone()));
        let mut archive = Archive::open(URL, &environment(given), network).unwrap();
        archive.retry_deadline = Duration::from_secs(60);
        archive
    }

    async fn serve(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let pairs = head.uri.query().unwrap_or_default().split_terminator('&');
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let mut request = Request {
            query: (pairs.map(|(name, value)| (name.into(), value.replace("%2F", "/")))).collect(),
            method: head.method,
            path: head.uri.path().into(),
            headers: head.headers,
        };
        self.requests.lock().push(request.clone());
        if request.path.contains("/log/") {
            self.most_in_flight
                .fetch_max(self.in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
            while self.most_in_flight.load(SeqCst) < self.awaited.load(SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.in_flight.fetch_sub(1, SeqCst);
        }
        let own = (self.quirk.lock().as_mut()).and_then(|quirk| quirk(&mut request));
        let mut response = Response::builder().header("etag", "\"1\"");
        let (status, body) = match own.map_or_else(|| self.answer(&request, body), Err) {
            Err((status, text)) => (status, text.into()),
            Ok(object) => {
                let range = request.header("range").trim_start_matches("bytes=");
                let [first, last]: [usize; 2] =
                    <[&str; 2]>::from(range.split_once('-').unwrap()).map(|at| at.parse().unwrap());
                response =
                    response.header("content-range", format!("bytes {range}/{}", object.len()));
                response = response.header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
                (206, object.slice(first..=last))
            }
        };
        Ok(response.status(status).body(Full::new(body)).unwrap())
    }

    /// The object for a read, or else the answer.
    fn answer(&self, request: &Request, body: Bytes) -> Result<Bytes, Answer> {
        let key = match self.has_virtual_hosts && request.header("host").starts_with("backups.") {
            true => Some(&request.path[..]),
            false => request.path.strip_prefix("/backups"),
        };
        let key = key
            .ok_or(refusal(404, "NoSuchBucket"))?
            .trim_start_matches('/');
        let objects = &mut *self.objects.lock();
        let parts = &mut *self.parts.lock();
        let is_in_parts = request.query.contains_key("uploadId");
        let body = match request.method.as_str() {
            "GET" if key.is_empty() => {
                let found = objects
                    .iter()
                    .filter(|(name, _)| name.starts_with(&request.query["prefix"]));
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let row = |(name, object): (&String, &Bytes)| {
                    format!(
                        "<Contents><Key>{name}</Key><Size>{}</Size>{time}</Contents>",
                        object.len()
                    )
                };
                format!(
                    "<ListBucketResult>{}</ListBucketResult>",
                    String::from_iter(found.map(row))
                )
            }
            "GET" => return objects.get(key).cloned().ok_or(refusal(404, "NoSuchKey")),
            "POST" if is_in_parts => {
                objects.insert(key.into(), parts.remove(key).unwrap().into());
                "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"
                    .into()
            }
            "POST" => {
                parts.insert(key.into(), Vec::new());
                "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>".into()
            }
            "PUT" if is_in_parts => {
                parts.get_mut(key).unwrap().extend(&body);
                String::new()
            }
            "PUT" if request.has("if-none-match") && objects.contains_key(key) => {
                return Err(refusal(412, "PreconditionFailed"));
            }
            "PUT" => {
                objects.insert(key.into(), body);
                String::new()
            }
            _ => {
                objects.retain(|name, _| is_in_parts || name != key);
                String::new()
            }
        };
        Err((200, body))
    }
}
