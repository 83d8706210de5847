//! A mock S3 service on an in-memory network. Every host resolves to it, so no test opens a socket.
//!
//! It does not check signatures. The server's tests do that with MinIO.

use std::{
    collections::{BTreeMap, HashMap},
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
pub(super) type MockResponse = (u16, String);
/// Receives each request first, and may modify it or respond to it.
type Interceptor = Box<dyn FnMut(&mut Request) -> Option<MockResponse> + Send>;

const URL: &str = "s3://backups/etcd";
pub(super) const CREDENTIALS: Variables = &[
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

    pub(super) fn has_header(&self, header: &str) -> bool {
        self.headers.contains_key(header)
    }
}

pub(super) fn error_response(status: u16, code: &str) -> MockResponse {
    let body = format!("<Error><Code>{code}</Code><Message>no</Message></Error>");
    (status, body)
}

#[derive(Default)]
pub(super) struct MockS3 {
    pub objects: Mutex<BTreeMap<String, Bytes>>,
    parts: Mutex<HashMap<String, Vec<u8>>>,
    interceptor: Mutex<Option<Interceptor>>,
    pub requests: Mutex<Vec<Request>>,
    pub dialed_addresses: Mutex<Vec<String>>,
    /// Whether a host name that starts with the bucket name selects that bucket.
    pub has_virtual_hosts: bool,
    in_flight: AtomicUsize,
    pub max_in_flight: AtomicUsize,
    /// Requests for segments wait until this many have been in flight.
    pub required_in_flight: AtomicUsize,
}

struct Network(Arc<MockS3>);

impl Connector for Network {
    fn connect<'a>(&'a self, url: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        self.0.dialed_addresses.lock().push(url.authority().into());
        let (client_io, server_io) = tokio::io::duplex(1 << 20);
        let service = self.0.clone();
        let service = service_fn(move |request| service.clone().serve(request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server_io), service));
        Box::pin(async { Ok(Box::new(client_io) as BoxIo) })
    }
}

fn environment(variables: Variables<'_>) -> impl Fn(&str) -> Option<String> {
    move |name| {
        let mut all_variables = variables
            .iter()
            .chain(&[("AWS_ENDPOINT_URL", "http://s3.test")]);
        Some(all_variables.find(|(key, _)| *key == name)?.1.into())
    }
}

impl MockS3 {
    pub(super) fn with_virtual_hosts(has_virtual_hosts: bool) -> Arc<MockS3> {
        Arc::new(MockS3 {
            has_virtual_hosts,
            ..MockS3::default()
        })
    }

    pub(super) fn intercept(
        &self,
        interceptor: impl FnMut(&mut Request) -> Option<MockResponse> + Send + 'static,
    ) {
        *self.interceptor.lock() = Some(Box::new(interceptor));
    }

    pub(super) fn destination(
        self: &Arc<Self>,
        variables: Variables<'_>,
    ) -> Result<Destination, BackupError> {
        Destination::open(
            URL,
            &[],
            &environment(variables),
            Arc::new(Network(self.clone())),
        )
    }

    pub(super) fn archive(self: &Arc<Self>, variables: Variables<'_>) -> Archive {
        let network = Arc::new(Network(self.clone()));
        let mut archive = Archive::open(URL, &environment(variables), network).unwrap();
        archive.retry_deadline = Duration::from_secs(60);
        archive
    }

    async fn serve(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, !> {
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
            self.max_in_flight
                .fetch_max(self.in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
            while self.max_in_flight.load(SeqCst) < self.required_in_flight.load(SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.in_flight.fetch_sub(1, SeqCst);
        }
        let intercepted_response =
            (self.interceptor.lock().as_mut()).and_then(|interceptor| interceptor(&mut request));
        let mut response = Response::builder().header("etag", "\"1\"");
        let (status, body) = match intercepted_response
            .map_or_else(|| self.handle(&request, body), Err)
        {
            Err((status, text)) => (status, text.into()),
            Ok(object) => {
                let range = request.header("range").trim_start_matches("bytes=");
                let [first, last]: [usize; 2] = <[&str; 2]>::from(range.split_once('-').unwrap())
                    .map(|offset| offset.parse().unwrap());
                response =
                    response.header("content-range", format!("bytes {range}/{}", object.len()));
                response = response.header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
                (206, object.slice(first..=last))
            }
        };
        Ok(response.status(status).body(Full::new(body)).unwrap())
    }

    /// Returns the object for a successful read, and otherwise the response to send.
    fn handle(&self, request: &Request, body: Bytes) -> Result<Bytes, MockResponse> {
        let key = if self.has_virtual_hosts && request.header("host").starts_with("backups.") {
            Some(&request.path[..])
        } else {
            request.path.strip_prefix("/backups")
        };
        let key = key
            .ok_or(error_response(404, "NoSuchBucket"))?
            .trim_start_matches('/');
        let objects = &mut *self.objects.lock();
        let parts = &mut *self.parts.lock();
        let is_multipart = request.query.contains_key("uploadId");
        let body = match request.method.as_str() {
            "GET" if key.is_empty() => {
                let matching_objects = objects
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
                    String::from_iter(matching_objects.map(row))
                )
            }
            "GET" => {
                return objects
                    .get(key)
                    .cloned()
                    .ok_or(error_response(404, "NoSuchKey"));
            }
            "POST" if is_multipart => {
                objects.insert(key.into(), parts.remove(key).unwrap().into());
                "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"
                    .into()
            }
            "POST" => {
                parts.insert(key.into(), Vec::new());
                "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>".into()
            }
            "PUT" if is_multipart => {
                parts.get_mut(key).unwrap().extend(&body);
                String::new()
            }
            "PUT" if request.has_header("if-none-match") && objects.contains_key(key) => {
                return Err(error_response(412, "PreconditionFailed"));
            }
            "PUT" => {
                objects.insert(key.into(), body);
                String::new()
            }
            _ => {
                objects.retain(|name, _| is_multipart || name != key);
                String::new()
            }
        };
        Err((200, body))
    }
}
