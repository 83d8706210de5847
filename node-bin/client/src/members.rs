//! The client's endpoint list and its current connection to one of the members.
//!
//! Invariant: after a failover, the next member in the list is dialed first.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use transport_http_net::{Connector, PeerUrl, TcpConnector, UrlError};

use crate::{
    Config, Result,
    connection::{Connection, StreamSlot},
    endpoint,
};

/// If a member has not responded within this time, the next one is dialed in parallel.
const HEAD_START: Duration = Duration::from_millis(250);
/// Minimum time between two rounds of dialing, no matter how many requests fail.
const DIAL_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Members {
    state: Mutex<State>,
    /// Locked while dialing, so that concurrent requests wait for the same connection.
    dialler: tokio::sync::Mutex<Dialler>,
}

struct Dialler {
    /// Created on first use, because loading certificates takes about as long as a request.
    connector: Option<Arc<dyn Connector>>,
    last: Option<Instant>,
}

struct State {
    /// The endpoints in dialing order. Never empty.
    urls: Vec<PeerUrl>,
    open: Option<Arc<Connection>>,
}

impl Members {
    pub(crate) fn new(config: &Config) -> Result<Members> {
        Ok(Members {
            state: Mutex::new(State {
                urls: urls(&config.endpoints, config)?,
                open: None,
            }),
            dialler: tokio::sync::Mutex::new(Dialler {
                connector: config.connector.clone(),
                last: None,
            }),
        })
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.state
            .lock()
            .urls
            .iter()
            .map(PeerUrl::to_string)
            .collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.state.lock().urls.len()
    }

    /// Replaces the endpoints and returns whether they changed. Open RPCs are not affected.
    pub(crate) fn replace(&self, endpoints: &[String], config: &Config) -> Result<bool> {
        let urls = urls(endpoints, config)?;
        let state = &mut *self.state.lock();
        if urls.len() == state.urls.len() && urls.iter().all(|url| state.urls.contains(url)) {
            return Ok(false);
        }
        state.open.take_if(|open| !urls.contains(&open.url));
        state.urls = urls;
        Ok(true)
    }

    /// Fails over from `connection` to the next member, unless that has already happened.
    pub(crate) fn leave(&self, connection: &Arc<Connection>) {
        let state = &mut *self.state.lock();
        let left = state.open.take_if(|open| Arc::ptr_eq(open, connection));
        let is_left = |url: &PeerUrl| left.as_ref().is_some_and(|left| left.url == *url);
        if let Some(at) = state.urls.iter().position(is_left) {
            state.urls.rotate_left(at + 1);
        }
    }

    /// [Fails over](Self::leave) from an unresponsive member. If there is another member, the connection's watches also
    /// move to it.
    pub(crate) fn abandon(&self, connection: &Arc<Connection>) {
        self.leave(connection);
        if self.count() > 1 {
            connection.abandoned.cancel();
        }
    }

    /// Reserves a stream on the current connection, or on a new connection to the first member that responds.
    pub(crate) async fn slot(&self, config: &Config) -> Result<StreamSlot> {
        if let Some(slot) = self.free_slot() {
            return Ok(slot);
        }
        let Dialler { connector, last } = &mut *self.dialler.lock().await;
        if let Some(slot) = self.free_slot() {
            return Ok(slot);
        }
        let has_failed = self.state.lock().open.is_none();
        if let Some(last) = last.filter(|_| has_failed) {
            sleep_until(last + DIAL_PAUSE).await;
        }
        *last = Some(Instant::now());
        let urls = self.state.lock().urls.clone();
        if connector.is_none() && (config.prefers_tls() || urls.iter().any(PeerUrl::is_https)) {
            *connector = Some(Arc::new(config.tls_connector("h2")?));
        }
        let plain = TcpConnector::default();
        let open = dial_first(connector.as_deref().unwrap_or(&plain), &urls, config).await?;
        Ok(self.state.lock().open.insert(Arc::new(open)).slot())
    }

    fn free_slot(&self) -> Option<StreamSlot> {
        let state = self.state.lock();
        let open = state.open.clone()?;
        if open.has_ended() {
            drop(state);
            self.leave(&open);
            return None;
        }
        (!open.is_full()).then(|| open.slot())
    }
}

fn urls(endpoints: &[String], config: &Config) -> Result<Vec<PeerUrl>, UrlError> {
    let given = endpoint::split(endpoints);
    if given.is_empty() {
        return Err(UrlError::None);
    }
    let url = |given: &String| endpoint::parse(given, config.prefers_tls());
    given.iter().map(url).collect()
}

/// Dials the members in order, with staggered starts, until one responds. If none does, returns the last error.
async fn dial_first(
    connector: &dyn Connector,
    urls: &[PeerUrl],
    config: &Config,
) -> Result<Connection> {
    let mut rest = urls.iter();
    let mut dials = FuturesUnordered::new();
    let mut outcome = Err(UrlError::None.into());
    while outcome.is_err() {
        if let Some(url) = rest.next() {
            dials.push(Connection::dial(connector, url, config));
        }
        tokio::select! {
            dialled = dials.next() => match dialled {
                Some(dialled) => outcome = dialled,
                None => break,
            },
            () = sleep(HEAD_START), if rest.len() > 0 => {}
        }
    }
    outcome
}
