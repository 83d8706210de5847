//! The connection of a proxy to the cluster.
//!
//! All calls share one connection to a member. Invariant: while a member can be reached, a call fails at most with the
//! connection that it used; the next call goes to the next member.

use http::{Request, Response, Uri};
use hyper::{
    body::{Body, Incoming},
    client::conn::http2::SendRequest,
};
use node_client::{CallError, ClientOptions, dial, origin};
use tokio::sync::Mutex;
use transport_http::{net::PeerUrl, tls::TlsConnector};

/// The members, and the connection to one of them.
pub(crate) struct Upstream<B> {
    connector: TlsConnector,
    options: ClientOptions,
    /// Locked while a member is dialled, so that all calls wait for the same connection.
    current: Mutex<Current<B>>,
}

struct Current<B> {
    members: Vec<PeerUrl>,
    /// The connection in use, and its member.
    open: Option<(PeerUrl, SendRequest<B>)>,
    /// Index of the member that is dialled next.
    next: usize,
}

impl<B> Upstream<B>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    /// Connects with the first call.
    pub(crate) fn new(
        members: Vec<PeerUrl>,
        connector: TlsConnector,
        options: ClientOptions,
    ) -> Self {
        let current = Mutex::new(Current {
            members,
            open: None,
            next: 0,
        });
        Upstream {
            connector,
            options,
            current,
        }
    }

    /// Sends a request to a member, with its path and headers.
    pub(crate) async fn send(
        &self,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, CallError> {
        let (origin, mut requests) = self.connection().await?;
        let mut target = origin.into_parts();
        target.path_and_query = request.uri().path_and_query().cloned();
        // Cannot fail: both parts are valid.
        *request.uri_mut() = Uri::from_parts(target).unwrap_or_default();
        let response = requests.send_request(request).await;
        response.map_err(|error| CallError::Broken(error.to_string()))
    }

    /// Replaces the members, and returns whether they differ. Calls to a member that is gone can still end; new ones go
    /// to another member.
    pub(crate) async fn replace(&self, members: Vec<PeerUrl>) -> bool {
        let mut current = self.current.lock().await;
        if current.members == members {
            return false;
        }
        current
            .open
            .take_if(|(member, _)| !members.contains(member));
        (current.members, current.next) = (members, 0);
        true
    }

    async fn connection(&self) -> Result<(Uri, SendRequest<B>), CallError> {
        let mut current = self.current.lock().await;
        if let Some((member, requests)) = &current.open
            && !requests.is_closed()
        {
            return Ok((origin(member), requests.clone()));
        }
        let mut failure = CallError::Refused("there are no endpoints".into());
        for _ in 0..current.members.len() {
            let url = current.members[current.next].clone();
            // Before the wait: a caller that gives up must not leave the same member to the next caller.
            current.next = (current.next + 1) % current.members.len();
            match dial(&self.connector, &url, &self.options).await {
                Ok((requests, connection)) => {
                    tokio::spawn(connection);
                    let origin = origin(&url);
                    current.open = Some((url, requests.clone()));
                    return Ok((origin, requests));
                }
                Err(error) => {
                    tracing::warn!(endpoint = url.as_str(), %error, "cannot connect to a member");
                    failure = error;
                }
            }
        }
        Err(failure)
    }
}
