//! The identities that requests are sent as: anonymous, with an invalid token, or a user that has logged in on both
//! servers.

use kvstore::pb::etcdserverpb::AuthenticateResponse;
use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;

use super::{
    requests::{RpcOutcome, send_normalized},
    users::ROOT,
};
use crate::client::Client;

/// An identity, with an auth token for each server.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub name: &'static str,
    pub etcd_token: Option<String>,
    pub node_bin_token: Option<String>,
}

/// The users that have logged in, with the tokens of their last login. Tokens that have become invalid are retained.
#[derive(Default)]
pub struct Identities(Vec<Identity>);

impl Identities {
    /// Picks a random identity. It is often root, because most RPCs of the Auth service require root.
    pub fn choose(&self, rng: &mut SmallRng) -> Identity {
        match rng.random_range(0..20) {
            0 => Identity::default(),
            1 => Identity {
                name: "a false token",
                etcd_token: Some("false".into()),
                node_bin_token: Some("false".into()),
            },
            2..8 => self.by_name(ROOT),
            _ => self.0.choose(rng).cloned().unwrap_or_default(),
        }
    }

    /// Returns the named user with the tokens of its last login, or the anonymous identity.
    pub fn by_name(&self, name: &str) -> Identity {
        let identity = self.0.iter().find(|identity| identity.name == name);
        identity.cloned().unwrap_or_default()
    }

    /// Records a login.
    pub fn add(&mut self, identity: Identity) {
        self.0.retain(|other| other.name != identity.name);
        self.0.push(identity);
    }
}

/// Logs in on one server. Returns the response with its token removed, and the token.
pub async fn log_in(
    client: &Client,
    name: &'static str,
    password: &'static str,
) -> (RpcOutcome, Option<String>) {
    let request = request::authenticate(name, password);
    let mut token = None;
    let take_token = |response: &mut AuthenticateResponse| {
        token = String::from_utf8(std::mem::take(&mut response.token).into()).ok();
    };
    let (outcome, _) = send_normalized(client, request, take_token).await;
    (outcome, token)
}
