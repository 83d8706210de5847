//! Collects metrics from all members: from node-bin members at their peer port, and from etcd members at `/metrics`.
//!
//! Invariant: members are queried concurrently, and each response has a time and size limit. A bad response therefore
//! only affects the data shown for that member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use http::{HeaderMap, StatusCode, header::AUTHORIZATION, request::Parts};
use kvstore::membership::Member;
use node_checks::{Reading, text::printable};
use node_member_core::{
    backend::{SecureClient, bare_token, identify},
    peers::peer_client::HttpGet,
    server::RunningMember,
};
use tokio::{
    sync::{Mutex, OnceCell},
    task::spawn_blocking,
    time::{Instant, timeout},
};
use transport_core::MemberId;
use transport_http::{
    SharedRecorder,
    client::Client,
    tls::{Tls, TlsConnector, TlsSettings},
};

use crate::{
    history::{History, Report},
    local_metrics::{LocalMetrics, unix_time},
    view::{ClusterObservation, Observation},
};

/// The path at which a member serves its report on the peer port.
pub(crate) const REPORT_PATH: &str = "/console/reading";
/// Timeout for one response, as in `doctor`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long collected data is cached and shared between browsers.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Maximum size of a `/metrics` response, which is typically a few hundred kB. Larger responses count as unreadable.
const MAX_METRICS_BYTES: usize = 4 << 20;
/// Maximum number of members to query. Additional members are only listed by name.
const MAX_MEMBERS: usize = 16;
/// Maximum number of peer URLs, and of client URLs, to try per member. Additional URLs are ignored.
const MAX_URLS: usize = 3;
/// Maximum length of a failure reason, in characters. Longer reasons are truncated.
const MAX_REASON_CHARS: usize = 200;

pub(crate) struct Collector {
    member: Arc<RunningMember>,
    local: Arc<LocalMetrics>,
    client_tls: Option<TlsSettings>,
    /// HTTP client for other members' client URLs. Created lazily, since most clusters never need it.
    client: OnceCell<Client>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The cached page data and the time it was collected. There are two entries: one without member names and one with
    /// them.
    data: [Option<(Instant, Bytes)>; 2],
    caches: BTreeMap<MemberId, MemberCache>,
}

/// Per-member state that is kept from one round of queries to the next.
#[derive(Default)]
struct MemberCache {
    /// The history that this member builds by scraping the other member's `/metrics`. It is kept only while the other
    /// member does not serve its own report.
    history: Option<History>,
    /// The member's last report, and the local Unix time at which it was received.
    last_report: Option<(Arc<Report>, f64)>,
}

/// Why a member's metrics could not be fetched.
struct Failure {
    /// The HTTP status, if the member responded.
    status: Option<StatusCode>,
    reason: String,
}

impl Failure {
    fn new(status: Option<StatusCode>, reason: impl ToString) -> Failure {
        let reason = printable(reason.to_string(), MAX_REASON_CHARS);
        Failure { status, reason }
    }
}

impl Collector {
    pub(crate) fn new(
        member: Arc<RunningMember>,
        local: Arc<LocalMetrics>,
        client_tls: Option<TlsSettings>,
    ) -> Collector {
        Collector {
            member,
            local,
            client_tls,
            client: OnceCell::new(),
            state: Mutex::default(),
        }
    }

    /// Whether the request carries the credentials that `MemberList` would require.
    async fn authorize_list(&self, request: &Parts) -> bool {
        let secure_client = request.extensions.get::<SecureClient>();
        let mut tls = self.client_tls.iter();
        if secure_client.is_none()
            && tls.any(|tls| tls.client_cert_auth || tls.trusted_ca_file.is_some())
        {
            return false;
        }
        let token = request.headers.get(AUTHORIZATION);
        let token = token.map(|token| bare_token(token.as_bytes()));
        let common_name = secure_client.and_then(|client| client.common_name.as_deref());
        // Validating an unknown token waits for the leader. Use a timeout, because the page must also work without a
        // leader.
        let user = timeout(
            RESPONSE_TIMEOUT,
            identify(&*self.member, token, common_name),
        )
        .await;
        matches!(user, Ok(Ok(user)) if self.member.reader.auth().check_user(&user).is_ok())
    }

    /// Returns the page data for this request as JSON.
    pub(crate) async fn data(&self, request: &Parts) -> Result<Bytes, String> {
        let has_names = self.authorize_list(request).await;
        let mut state = self.state.lock().await;
        if let Some((_, data)) = state.data[usize::from(has_names)]
            .as_ref()
            .filter(|(cached_at, _)| cached_at.elapsed() < CACHE_TTL)
        {
            return Ok(data.clone());
        }
        let members = self.member.reader.members();
        state
            .caches
            .retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in &members {
            state.caches.entry(member.id).or_default();
        }
        let mut caches: BTreeMap<_, _> = state.caches.iter_mut().collect();
        let observations = members
            .into_iter()
            .enumerate()
            .filter_map(|(position, member)| {
                let cache = caches.remove(&member.id)?;
                Some(self.observe_member(member, position, cache))
            });
        let cluster_observation = ClusterObservation {
            members: join_all(observations).await,
            cluster: self.member.ids.cluster_id.to_string(),
            observer: self.member.id().to_string(),
            observed_at: unix_time(),
            has_names,
        };
        let data = spawn_blocking(move || cluster_observation.json().to_string()).await;
        let data = Bytes::from(data.map_err(|error| error.to_string())?);
        state.data[usize::from(has_names)] = Some((Instant::now(), data.clone()));
        Ok(data)
    }

    async fn observe_member(
        &self,
        member: Member,
        position: usize,
        cache: &mut MemberCache,
    ) -> Observation {
        let mut observation = Observation::default();
        let requested_at = unix_time();
        let report = if member.id == self.member.id() {
            self.local.report().await
        } else if position >= MAX_MEMBERS {
            Err(format!("the console queries at most {MAX_MEMBERS} members"))
        } else {
            self.fetch_report(&member, cache, &mut observation).await
        };
        match report {
            Ok(report) => {
                // The reading was taken at some point during the request, so this is a lower bound on the clock skew.
                let reading_time = report.now.at;
                let responded_at = unix_time();
                let clock_skew =
                    (reading_time - responded_at).max(0.0) + (reading_time - requested_at).min(0.0);
                observation.clock_ahead = (!observation.is_scraped).then_some(clock_skew);
                observation.is_fresh = true;
                cache.last_report = Some((Arc::new(report), reading_time - clock_skew));
            }
            Err(reason) => observation.failure_reason = Some(reason),
        }
        Observation {
            member,
            last_report: cache.last_report.clone(),
            ..observation
        }
    }

    /// Fetches another member's report and records the outcome in `observation`. If the peer port returns no report, falls
    /// back to `/metrics`, which still works for an etcd member or one that is cut off from its peers.
    async fn fetch_report(
        &self,
        member: &Member,
        cache: &mut MemberCache,
        observation: &mut Observation,
    ) -> Result<Report, String> {
        let id = member.id.to_string();
        let peer_failure =
            match first_success(&member.peer_urls, |url| self.request_report(url, &id)).await {
                Ok(report) => {
                    cache.history = None;
                    return Ok(report);
                }
                Err(failure) => failure,
            };
        let has_no_console = peer_failure.status == Some(StatusCode::NOT_FOUND);
        match first_success(&member.client_urls, |url| self.scrape(url, &id)).await {
            Ok(now) => {
                observation.is_scraped = true;
                observation.failure_reason = (!has_no_console).then_some(peer_failure.reason);
                let history = cache
                    .history
                    .get_or_insert_with(|| match &cache.last_report {
                        Some((report, received_at)) => History::continue_from(report, *received_at),
                        None => History::default(),
                    });
                history.add(&now);
                Ok(history.report(now))
            }
            Err(failure) => {
                let is_connected = self.member.transport.active_since(member.id).is_some();
                observation.is_unreachable =
                    !is_connected && peer_failure.status.or(failure.status).is_none();
                Err(if has_no_console {
                    failure.reason
                } else {
                    peer_failure.reason
                })
            }
        }
    }

    async fn request_report(&self, url: &str, id: &str) -> Result<Report, Failure> {
        let response = self
            .member
            .peers
            .get(&format!("{url}{REPORT_PATH}"), RESPONSE_TIMEOUT)
            .await;
        let (head, body) = response
            .map_err(|reason| Failure::new(None, reason))?
            .into_parts();
        let report = parse_response(url, head.status, move || Report::parse(&body)).await?;
        check_id(url, &report.now, id).map(|()| report)
    }

    async fn scrape(&self, url: &str, id: &str) -> Result<Reading, Failure> {
        let client = self
            .client
            .get_or_try_init(|| new_client(self.client_tls.clone()))
            .await;
        let client = client.map_err(|reason| Failure::new(None, reason))?;
        let path = format!("{url}/metrics");
        let response = client
            .get(&path, HeaderMap::new(), RESPONSE_TIMEOUT, MAX_METRICS_BYTES)
            .await;
        let (status, _, body) = response.map_err(|reason| Failure::new(None, reason))?;
        let scraped_at = unix_time();
        let parse = move || {
            let text = String::from_utf8_lossy(&body);
            let reading = Reading::from_metrics(&text, scraped_at)
                .ok_or("the endpoint does not serve etcd metrics")?;
            Ok(reading)
        };
        let scraped = parse_response(url, status, parse).await?;
        check_id(url, &scraped, id).map(|()| scraped)
    }
}

/// Tries all URLs concurrently. Returns the first success, or the last failure.
async fn first_success<'a, T, F>(
    urls: &'a [String],
    request: impl Fn(&'a str) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    if urls.is_empty() {
        return Err(Failure::new(None, "the member has no URL"));
    }
    let attempts: Vec<_> = urls
        .iter()
        .take(MAX_URLS)
        .map(|url| Box::pin(request(url)))
        .collect();
    select_ok(attempts).await.map(|(response, _)| response)
}

/// Parses a response on a blocking thread. Parsing takes milliseconds, which would delay client requests.
async fn parse_response<T: Send + 'static>(
    url: &str,
    status: StatusCode,
    parse: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, Failure> {
    let outcome = match status {
        StatusCode::OK => spawn_blocking(parse)
            .await
            .map_err(|error| error.to_string())
            .flatten(),
        _ => Err(format!("{url} answers {status}")),
    };
    outcome.map_err(|reason| Failure::new(Some(status), reason))
}

/// Checks that the expected member responded. A URL such as `http://localhost:2379` can lead to a different member than
/// the one that advertised it.
fn check_id(url: &str, reading: &Reading, id: &str) -> Result<(), Failure> {
    (reading.id.as_deref() == Some(id))
        .ok_or_else(|| Failure::new(None, format!("a different member responds at {url}")))
}

async fn new_client(tls: Option<TlsSettings>) -> Result<Client, String> {
    let Some(mut settings) = tls else {
        return Ok(Client::plain(RESPONSE_TIMEOUT));
    };
    // The client port also offers HTTP/2, which this client does not support.
    settings.protocols.clear();
    let tls = spawn_blocking(move || Tls::load(settings, &SharedRecorder::default())).await;
    let tls = tls
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    Ok(Client::with_connector(
        Arc::new(TlsConnector::new(tls)),
        RESPONSE_TIMEOUT,
    ))
}
