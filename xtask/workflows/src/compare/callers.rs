//! The callers: one without a token, one with an invalid token, and the users that have logged in at both servers.

use kvstore::pb::etcdserverpb::AuthenticateResponse;
use rand::{Rng, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;

use super::{
    calls::{Answer, answer},
    users::ROOT,
};
use crate::client::Client;

/// A caller, with a token for each server.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    pub name: &'static str,
    pub at_go: Option<String>,
    pub at_ours: Option<String>,
}

/// The users that have logged in, with the tokens of their last login. Invalid tokens stay here.
#[derive(Default)]
pub struct Callers(Vec<Caller>);

impl Callers {
    /// A random caller. It is often root, because most calls of the Auth service need root.
    pub fn any(&self, random: &mut SmallRng) -> Caller {
        match random.random_range(0..20) {
            0 => Caller::default(),
            1 => Caller {
                name: "a false token",
                at_go: Some("false".into()),
                at_ours: Some("false".into()),
            },
            2..8 => self.named(ROOT),
            _ => self.0.choose(random).cloned().unwrap_or_default(),
        }
    }

    /// A user with the tokens of its last login, or a caller without a token.
    pub fn named(&self, name: &str) -> Caller {
        let known = self.0.iter().find(|caller| caller.name == name);
        known.cloned().unwrap_or_default()
    }

    /// Records a login.
    pub fn add(&mut self, caller: Caller) {
        self.0.retain(|other| other.name != caller.name);
        self.0.push(caller);
    }
}

/// Logs in at one server. Returns the answer without the token, and the token.
pub async fn log_in(
    client: &Client,
    name: &'static str,
    password: &'static str,
) -> (Answer, Option<String>) {
    let request = request::authenticate(name, password);
    let mut token = None;
    let take = |response: &mut AuthenticateResponse| {
        token = String::from_utf8(std::mem::take(&mut response.token).into()).ok();
    };
    let (answer, _) = answer(client, request, take).await;
    (answer, token)
}
