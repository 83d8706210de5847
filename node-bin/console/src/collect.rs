//! Collects metrics from all members: from node-bin members at their peer port, and from etcd members at `/metrics`.
//!
//! Invariant: members are queried concurrently, and each response has a time and size limit. A bad response therefore
//! only affects the data shown for that member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use http::{HeaderMap, StatusCode, header::AUTHORIZATION, request::Parts};
use kvstore::membership::Member;
use node_checks::{Extras, Reading, text::printable};
use node_member_core::{
    backend::{SecureClient, bare_token, try_identify},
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
    own::{LocalMetrics, unix_time},
    view::{Observation, Survey},
};

/// The path at which a member serves its report on the peer port.
pub(crate) const READING: &str = "/console/reading";
/// Timeout for one response, as in `doctor`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long collected data is cached and shared between browsers.
const SHARED_FOR: Duration = Duration::from_secs(2);
/// Maximum size of a `/metrics` response, which is typically a few hundred kB. Larger responses count as unreadable.
const METRICS_BYTES_MAX: usize = 4 << 20;
/// Maximum number of members to query. Additional members are only listed by name.
const MEMBERS_MAX: usize = 16;
/// Maximum number of peer URLs, and of client URLs, to try per member. Additional URLs are ignored.
const URLS_MAX: usize = 3;
/// Maximum length of a failure reason, in characters. Longer reasons are truncated.
const REASON_CHARS_MAX: usize = 200;

pub(crate) struct Collector {
    member: Arc<RunningMember>,
    own: Arc<LocalMetrics>,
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
    known: BTreeMap<MemberId, MemberCache>,
}

/// Per-member state that is kept from one round of queries to the next.
#[derive(Default)]
struct MemberCache {
    /// The history that this member builds by scraping the other member's `/metrics`. It is kept only while the other
    /// member does not serve its own report.
    history: Option<History>,
    /// The member's last report, and the local Unix time at which it was received.
    last: Option<(Arc<Report>, f64)>,
}

/// Why a member's metrics could not be fetched.
struct Failure {
    /// The HTTP status, if the member responded.
    status: Option<StatusCode>,
    why: String,
}

impl Failure {
    fn new(status: Option<StatusCode>, why: impl ToString) -> Failure {
        let why = printable(why.to_string(), REASON_CHARS_MAX);
        Failure { status, why }
    }
}

impl Collector {
    pub(crate) fn new(
        member: Arc<RunningMember>,
        own: Arc<LocalMetrics>,
        client_tls: Option<TlsSettings>,
    ) -> Collector {
        Collector {
            member,
            own,
            client_tls,
            client: OnceCell::new(),
            state: Mutex::default(),
        }
    }

    /// Whether the request carries the credentials that `MemberList` would require.
    async fn authorize_list(&self, request: &Parts) -> bool {
        let secure = request.extensions.get::<SecureClient>();
        let mut tls = self.client_tls.iter();
        if secure.is_none() && tls.any(|tls| tls.client_cert_auth || tls.trusted_ca_file.is_some())
        {
            return false;
        }
        let token = request.headers.get(AUTHORIZATION);
        let token = token.map(|token| bare_token(token.as_bytes()));
        let common_name = secure.and_then(|client| client.common_name.as_deref());
        // Validating an unknown token waits for the leader. Use a timeout, because the page must also work without a
        // leader.
        let user = timeout(
            ANSWER_TIMEOUT,
            try_identify(&*self.member, token, common_name),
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
            .filter(|(at, _)| at.elapsed() < SHARED_FOR)
        {
            return Ok(data.clone());
        }
        let members = self.member.reader.members();
        state
            .known
            .retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in &members {
            state.known.entry(member.id).or_default();
        }
        let mut known: BTreeMap<_, _> = state.known.iter_mut().collect();
        let looks = members
            .into_iter()
            .enumerate()
            .filter_map(|(position, listed)| {
                let known = known.remove(&listed.id)?;
                Some(self.look(listed, position, known))
            });
        let survey = Survey {
            members: join_all(looks).await,
            cluster: self.member.ids.cluster_id.to_string(),
            observer: self.member.id().to_string(),
            at: unix_time(),
            has_names,
        };
        let data = spawn_blocking(move || survey.json().to_string()).await;
        let data = Bytes::from(data.map_err(|error| error.to_string())?);
        state.data[usize::from(has_names)] = Some((Instant::now(), data.clone()));
        Ok(data)
    }

    async fn look(&self, listed: Member, position: usize, known: &mut MemberCache) -> Observation {
        let mut seen = Observation::default();
        let asked = unix_time();
        let report = if listed.id == self.member.id() {
            self.own.report().await
        } else if position >= MEMBERS_MAX {
            Err(format!("the console queries at most {MEMBERS_MAX} members"))
        } else {
            self.report_of(&listed, known, &mut seen).await
        };
        match report {
            Ok(report) => {
                // The reading was taken at some point during the request, so this is a lower bound on the clock skew.
                let at = report.now.at;
                let answered = unix_time();
                let ahead = (at - answered).max(0.0) + (at - asked).min(0.0);
                seen.clock_ahead = (!seen.is_scraped).then_some(ahead);
                seen.is_fresh = true;
                known.last = Some((Arc::new(report), at - ahead));
            }
            Err(why) => seen.note = Some(why),
        }
        Observation {
            listed,
            last: known.last.clone(),
            ..seen
        }
    }

    /// Fetches another member's report and records the outcome in `seen`. If the peer port returns no report, falls
    /// back to `/metrics`, which still works for an etcd member or one that is cut off from its peers.
    async fn report_of(
        &self,
        listed: &Member,
        known: &mut MemberCache,
        seen: &mut Observation,
    ) -> Result<Report, String> {
        let id = listed.id.to_string();
        let at_peer_port = match first_of(&listed.peer_urls, |url| self.ask(url, &id)).await {
            Ok(report) => {
                known.history = None;
                return Ok(report);
            }
            Err(failure) => failure,
        };
        let has_no_console = at_peer_port.status == Some(StatusCode::NOT_FOUND);
        match first_of(&listed.client_urls, |url| self.scrape(url, &id)).await {
            Ok((now, extras)) => {
                seen.is_scraped = true;
                seen.note = (!has_no_console).then_some(at_peer_port.why);
                let history = known.history.get_or_insert_with(|| match &known.last {
                    Some((report, at)) => History::after(report, *at),
                    None => History::default(),
                });
                history.add(&now, &extras);
                Ok(history.report(now, extras))
            }
            Err(failure) => {
                let is_linked = self.member.transport.active_since(listed.id).is_some();
                seen.is_silent = !is_linked && at_peer_port.status.or(failure.status).is_none();
                Err(if has_no_console {
                    failure.why
                } else {
                    at_peer_port.why
                })
            }
        }
    }

    async fn ask(&self, url: &str, id: &str) -> Result<Report, Failure> {
        let answer = self
            .member
            .peers
            .get(&format!("{url}{READING}"), ANSWER_TIMEOUT)
            .await;
        let (head, body) = answer.map_err(|why| Failure::new(None, why))?.into_parts();
        let report = parsed(url, head.status, move || Report::parse(&body)).await?;
        check_id(url, &report.now, id).map(|()| report)
    }

    async fn scrape(&self, url: &str, id: &str) -> Result<(Reading, Extras), Failure> {
        let client = self
            .client
            .get_or_try_init(|| new_client(self.client_tls.clone()))
            .await;
        let client = client.map_err(|why| Failure::new(None, why))?;
        let path = format!("{url}/metrics");
        let answer = client
            .get(&path, HeaderMap::new(), ANSWER_TIMEOUT, METRICS_BYTES_MAX)
            .await;
        let (status, _, body) = answer.map_err(|why| Failure::new(None, why))?;
        let at = unix_time();
        let parse = move || {
            let text = String::from_utf8_lossy(&body);
            let reading = Reading::from_metrics(&text, at)
                .ok_or("the endpoint does not serve etcd metrics")?;
            Ok((reading, Extras::from_metrics(&text)))
        };
        let scraped = parsed(url, status, parse).await?;
        check_id(url, &scraped.0, id).map(|()| scraped)
    }
}

/// Tries all URLs concurrently. Returns the first success, or the last failure.
async fn first_of<'a, T, F>(urls: &'a [String], ask: impl Fn(&'a str) -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    if urls.is_empty() {
        return Err(Failure::new(None, "the member has no URL"));
    }
    let attempts: Vec<_> = urls
        .iter()
        .take(URLS_MAX)
        .map(|url| Box::pin(ask(url)))
        .collect();
    select_ok(attempts).await.map(|(answer, _)| answer)
}

/// Parses a response on a blocking thread. Parsing takes milliseconds, which would delay client requests.
async fn parsed<T: Send + 'static>(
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
    outcome.map_err(|why| Failure::new(Some(status), why))
}

/// Checks that the expected member responded. A URL such as `http://localhost:2379` can lead to a different member than
/// the one that advertised it.
fn check_id(url: &str, reading: &Reading, id: &str) -> Result<(), Failure> {
    match reading.id.as_deref() == Some(id) {
        true => Ok(()),
        false => Err(Failure::new(
            None,
            format!("a different member responds at {url}"),
        )),
    }
}

async fn new_client(tls: Option<TlsSettings>) -> Result<Client, String> {
    let Some(mut settings) = tls else {
        return Ok(Client::plain(ANSWER_TIMEOUT));
    };
    // The client port also offers HTTP/2, which this client does not support.
    settings.protocols.clear();
    let tls = spawn_blocking(move || Tls::load(settings, &SharedRecorder::default())).await;
    let tls = tls
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    Ok(Client::over(
        Arc::new(TlsConnector::new(tls)),
        ANSWER_TIMEOUT,
    ))
}
