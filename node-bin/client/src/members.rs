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
const DIAL_STAGGER: Duration = Duration::from_millis(250);
/// Minimum time between two rounds of dialing, no matter how many requests fail.
const DIAL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Members {
    state: Mutex<State>,
    /// Locked while dialing, so that concurrent requests wait for the same connection.
    dialer: tokio::sync::Mutex<Dialer>,
}

struct Dialer {
    /// Created on first use, because loading certificates takes about as long as a request.
    connector: Option<Arc<dyn Connector>>,
    last_dial: Option<Instant>,
}

struct State {
    /// The endpoints in dialing order. Never empty.
    urls: Vec<PeerUrl>,
    current: Option<Arc<Connection>>,
}

impl Members {
    pub(crate) fn new(config: &Config) -> Result<Members> {
        Ok(Members {
            state: Mutex::new(State {
                urls: urls(&config.endpoints, config)?,
                current: None,
            }),
            dialer: tokio::sync::Mutex::new(Dialer {
                connector: config.connector.clone(),
                last_dial: None,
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
        state
            .current
            .take_if(|connection| !urls.contains(&connection.url));
        state.urls = urls;
        Ok(true)
    }

    /// Fails over from `connection` to the next member, unless that has already happened.
    pub(crate) fn fail_over(&self, connection: &Arc<Connection>) {
        let state = &mut *self.state.lock();
        let previous = state
            .current
            .take_if(|current| Arc::ptr_eq(current, connection));
        let is_previous = |url: &PeerUrl| {
            previous
                .as_ref()
                .is_some_and(|previous| previous.url == *url)
        };
        if let Some(index) = state.urls.iter().position(is_previous) {
            state.urls.rotate_left(index + 1);
        }
    }

    /// [Fails over](Self::fail_over) from an unresponsive member. If there is another member, the connection's watches also
    /// move to it.
    pub(crate) fn abandon(&self, connection: &Arc<Connection>) {
        self.fail_over(connection);
        if self.count() > 1 {
            connection.abandoned.cancel();
        }
    }

    /// Fails over if the current connection goes to this URL.
    pub(crate) fn leave(&self, url: &PeerUrl) {
        let current = self.state.lock().current.clone();
        if let Some(current) = current.filter(|current| current.url == *url) {
            self.fail_over(&current);
        }
    }

    /// Reserves a stream on the current connection, or on a new connection to the first member that responds.
    pub(crate) async fn reserve_stream(&self, config: &Config) -> Result<StreamSlot> {
        if let Some(slot) = self.try_reserve_stream() {
            return Ok(slot);
        }
        let Dialer {
            connector,
            last_dial: last,
        } = &mut *self.dialer.lock().await;
        if let Some(slot) = self.try_reserve_stream() {
            return Ok(slot);
        }
        let has_failed = self.state.lock().current.is_none();
        if let Some(last_dial) = last.filter(|_| has_failed) {
            sleep_until(last_dial + DIAL_INTERVAL).await;
        }
        *last = Some(Instant::now());
        let urls = self.state.lock().urls.clone();
        if connector.is_none() && (config.prefers_tls() || urls.iter().any(PeerUrl::is_https)) {
            *connector = Some(Arc::new(config.tls_connector("h2")?));
        }
        let tcp_connector = TcpConnector::default();
        let connection = dial_first(
            connector.as_deref().unwrap_or(&tcp_connector),
            &urls,
            config,
        )
        .await?;
        Ok(self
            .state
            .lock()
            .current
            .insert(Arc::new(connection))
            .reserve_stream())
    }

    fn try_reserve_stream(&self) -> Option<StreamSlot> {
        let state = self.state.lock();
        let connection = state.current.clone()?;
        if connection.is_closed() {
            drop(state);
            self.fail_over(&connection);
            return None;
        }
        (!connection.is_full()).then(|| connection.reserve_stream())
    }
}

fn urls(endpoints: &[String], config: &Config) -> Result<Vec<PeerUrl>, UrlError> {
    let endpoints = endpoint::split(endpoints);
    if endpoints.is_empty() {
        return Err(UrlError::None);
    }
    let url = |endpoint: &String| endpoint::parse(endpoint, config.prefers_tls());
    endpoints.iter().map(url).collect()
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
            result = dials.next() => match result {
                Some(result) => outcome = result,
                None => break,
            },
            () = sleep(DIAL_STAGGER), if rest.len() > 0 => {}
        }
    }
    outcome
}
