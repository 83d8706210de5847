//! [`Member`], the handle to an embedded member.

use std::fmt;

use node_api::local_client::LocalClient;
use node_go::url;
use node_telemetry::metrics::Metrics;
use node_upkeep::tasks::ShutdownReason;
use tokio::runtime::Handle;

use crate::start::{EmbedError, Running};

/// A running member. Shut it down with [`stop`](Self::stop). Dropping it also stops it, but in the background.
///
/// ```
/// use node_embed::Member;
///
/// /// Serves until `work` is done.
/// async fn serve(work: impl Future<Output = ()>) -> Result<(), Box<dyn std::error::Error>> {
///     let member = Member::builder().name("n1").data_dir("n1.etcd").start().await?;
///     work.await;
///     Ok(member.stop().await?)
/// }
/// ```
pub struct Member {
    /// `None` only once the member is stopping.
    running: Option<Running>,
    runtime: Handle,
    listens_for_peers: bool,
}

impl Member {
    pub(crate) fn new(running: Running, listens_for_peers: bool) -> Member {
        Member {
            running: Some(running),
            runtime: Handle::current(),
            listens_for_peers,
        }
    }

    fn running(&self) -> &Running {
        let running = self.running.as_ref();
        running.expect("only `stop` and `drop` take the member")
    }

    /// Returns the URLs that this member advertises to clients. If it listens on port 0, they have the port that it got.
    pub fn client_urls(&self) -> Vec<String> {
        url::strings(&self.running().member.config.advertise_client_urls)
    }

    /// Returns the URLs that this member advertises to other members. If it listens on port 0, they have the port that it
    /// got.
    ///
    /// The result is empty if the member does not listen for peers, although the member list then shows etcd's default,
    /// `http://localhost:2380`.
    pub fn peer_urls(&self) -> Vec<String> {
        if !self.listens_for_peers {
            return Vec::new();
        }
        url::strings(&self.running().member.config.advertise_peer_urls)
    }

    /// Returns an in-process client, which does not use a socket.
    pub fn client(&self) -> LocalClient {
        self.running().client()
    }

    /// The metrics of this member. [`Metrics::render`] returns the text of `/metrics`.
    pub fn metrics(&self) -> &Metrics {
        self.running().metrics()
    }

    /// Waits until the member has joined its cluster and can serve clients. This requires a quorum.
    ///
    /// # Errors
    /// Returns the reason if the member terminates first.
    pub async fn ready(&self) -> Result<(), ShutdownReason> {
        self.running().ready().await
    }

    /// Waits until the member terminates on its own, and returns the reason. Call [`stop`](Self::stop) afterwards.
    pub async fn wait_for_shutdown(&self) -> ShutdownReason {
        self.running().wait_for_shutdown().await
    }

    /// Stops the member and all its tasks, allowing in-flight requests to finish first. Afterwards, a new member can be
    /// started on the same data directory.
    ///
    /// # Errors
    /// [`EmbedError::Failed`] if the member failed before or during the stop.
    pub async fn stop(mut self) -> Result<(), EmbedError> {
        match self.running.take() {
            Some(running) => running.stop().await,
            None => Ok(()),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            // The task ends by itself, and a failure has already been logged.
            self.runtime.spawn(running.stop());
        }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = &self.running().member;
        f.debug_struct("Member")
            .field("name", &member.config.name)
            .field("id", &format_args!("{}", member.id()))
            .field("data_dir", &member.config.data_dir)
            .field("client_urls", &self.client_urls())
            .field("peer_urls", &self.peer_urls())
            .finish_non_exhaustive()
    }
}
