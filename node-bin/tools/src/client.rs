//! The options of `etcdctl` for the connection of a command-line tool.

use std::{io, slice, sync::Arc, time::Duration};

use clap::{Arg, ArgAction, Args, Command};
use http::HeaderValue;
use kvstore::ApplyError;
use node_client::{Client, Config, Error, User, endpoint};
use node_go::{duration, list};
use tokio::time::timeout;
use transport_http::{
    SharedRecorder,
    net::PeerUrl,
    tls::{Tls, TlsConnector},
};

use crate::{
    password::{Input, password},
    tunnel::Tunnel,
    warn,
};

/// Longest time for a call unless `--command-timeout` is given.
pub(crate) const SHORT: Duration = Duration::from_secs(5);
/// The same for the commands that have no timeout in etcdctl, and the longest silence within a stream.
pub(crate) const LONG: Duration = Duration::from_secs(60);
/// Time for connecting with `--dial-timeout=0`. grpc-go gives up on an attempt after as long.
const DIAL_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// Why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// A snapshot must come from a single member.
    #[error("snapshot must be requested to one selected node, not multiple [{0}]")]
    Endpoints(String),
    /// The connection cannot be established, or the request has failed.
    #[error("{0}")]
    Call(#[from] Error),
    /// The user has no password.
    #[error("--user needs a password: NAME:PASSWORD, or --password")]
    Password,
    /// The password cannot be read from the terminal.
    #[error("cannot read the password: {0}")]
    Prompt(io::Error),
    /// The time for the whole command is over.
    #[error("not finished within --command-timeout={}", duration::format(*.0))]
    Timeout(Duration),
    /// The member stopped sending.
    #[error("the member has sent nothing for {0:?}")]
    Silent(Duration),
    /// The user or the system has ended the command.
    #[error("interrupted")]
    Interrupted,
}

/// The message of an error without the cause of a timeout, as Go's tool prints it.
pub(crate) fn terse(error: &Error) -> String {
    match error {
        Error::Timeout(_) => Error::Timeout(None).to_string(),
        _ => error.to_string(),
    }
}

/// Whether a member has answered with this error. In etcd's API, the message of a status identifies it.
pub(crate) fn is_status(error: &Error, known: ApplyError) -> bool {
    matches!(error, Error::Status { message, .. } if *message == known.to_string())
}

/// The options that select members and the credentials. The environment variables are those of `etcdctl`.
#[derive(Args, Clone)]
pub(crate) struct Connection {
    /// URLs of the members, separated by commas
    #[arg(long, default_value = "127.0.0.1:2379", env = "ETCDCTL_ENDPOINTS")]
    endpoints: Vec<String>,
    /// CA file that verifies the member's certificate
    #[arg(long, env = "ETCDCTL_CACERT")]
    cacert: Option<String>,
    /// Client certificate
    #[arg(long, env = "ETCDCTL_CERT")]
    cert: Option<String>,
    /// Key of the client certificate
    #[arg(long, env = "ETCDCTL_KEY")]
    key: Option<String>,
    /// Accept any certificate
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    insecure_skip_tls_verify: bool,
    /// Use plain HTTP for endpoints without a scheme, unless a certificate is given
    #[arg(long, default_value = "true", env = "ETCDCTL_INSECURE_TRANSPORT")]
    insecure_transport: bool,
    /// User, as NAME or NAME:PASSWORD
    #[arg(long, env = "ETCDCTL_USER")]
    user: Option<String>,
    /// Password of the user
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// JWT token, in place of a user
    #[arg(long, env = "ETCDCTL_AUTH_JWT_TOKEN", hide_env_values = true)]
    auth_jwt_token: Option<HeaderValue>,
    /// Timeout for connecting; 0 for 20s
    #[arg(long, value_parser = duration::flag, default_value = "2s", env = "ETCDCTL_DIAL_TIMEOUT")]
    dial_timeout: Duration,
    /// Timeout for the whole command; without it, only a member that stops responding is an error
    #[arg(long, value_parser = duration::flag, env = "ETCDCTL_COMMAND_TIMEOUT")]
    command_timeout: Option<Duration>,
    /// Interval of pings; at least 10s, or 0 for none
    #[arg(long, value_parser = duration::flag, default_value = "10s", env = "ETCDCTL_KEEPALIVE_TIME")]
    keepalive_time: Duration,
    /// Timeout for the response to a ping
    #[arg(long, value_parser = duration::flag, default_value = "6s", env = "ETCDCTL_KEEPALIVE_TIMEOUT")]
    keepalive_timeout: Duration,
    /// Largest size of a request; 0 for 2 MiB
    #[arg(long, default_value = "0", env = "ETCDCTL_MAX_REQUEST_BYTES")]
    max_request_bytes: usize,
    /// Largest size of a response; 0 for 2 GiB
    #[arg(long, default_value = "0", env = "ETCDCTL_MAX_RECV_BYTES")]
    max_recv_bytes: usize,
}

fn no_discovery(domain: &str) -> Result<String, &'static str> {
    match domain {
        "" => Ok(String::new()),
        _ => Err("DNS discovery is not supported; list the members with --endpoints"),
    }
}

/// The options of every command of `etcdctl`, with those that have no effect here.
pub(crate) fn all_options() -> Vec<Arg> {
    let texts = ["discovery-srv-name", "timeout"];
    let switches = ["hex", "insecure-discovery", "debug"];
    let discovery = Arg::new("discovery-srv").long("discovery-srv").short('d');
    let format = Arg::new("write_out").long("write-out").short('w');
    let connection = Connection::augment_args(Command::new(""))
        .args(texts.map(|name| Arg::new(name).long(name)))
        .args(switches.map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue)))
        .args([format, discovery.value_parser(no_discovery)]);
    connection.get_arguments().cloned().collect()
}

impl Connection {
    /// The given endpoints.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        endpoint::split(&list::items(&self.endpoints))
    }

    /// Puts other endpoints in the place of the given ones.
    pub(crate) fn set_endpoints(&mut self, endpoints: Vec<String>) {
        self.endpoints = endpoints;
    }

    /// The connection to the destination of a copy.
    pub(crate) fn destination(
        &self,
        endpoint: String,
        [cacert, cert, key, user, password]: [Option<String>; 5],
        insecure_transport: bool,
    ) -> Connection {
        Connection {
            endpoints: vec![endpoint],
            cacert,
            cert,
            key,
            insecure_skip_tls_verify: false,
            insecure_transport,
            user,
            password,
            auth_jwt_token: None,
            ..self.clone()
        }
    }

    /// The same connection without a user and a token.
    pub(crate) fn anonymous(&self) -> Connection {
        Connection {
            user: None,
            password: None,
            auth_jwt_token: None,
            ..self.clone()
        }
    }

    /// The connection of a caller who has nothing to show. It sends no secret, so it trusts any certificate.
    pub(crate) fn stranger(&self, url: &PeerUrl) -> Connection {
        Connection {
            insecure_skip_tls_verify: url.is_https(),
            ..self.destination(url.to_string(), Default::default(), true)
        }
    }

    /// Whether its clients log in.
    pub(crate) fn has_user(&self) -> bool {
        self.token().is_none() && self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// An endpoint as URL.
    pub(crate) fn url(&self, given: &str) -> Result<PeerUrl, Error> {
        Ok(endpoint::parse(given, self.config().prefers_tls())?)
    }

    /// A connector for this protocol. It obeys `HTTPS_PROXY`.
    pub(crate) fn connector(&self, protocol: &str) -> Result<TlsConnector, Error> {
        let tls = Tls::load(self.config().tls_for(protocol), &SharedRecorder::default())?;
        Ok(match Tunnel::from_env() {
            Some(tunnel) => TlsConnector::over(Arc::new(tunnel), tls),
            None => TlsConnector::new(tls),
        })
    }

    /// A client whose calls may take `usual` time, unless the command line has one. Asks for the password if necessary.
    pub(crate) fn client(&self, usual: Duration, input: Input) -> Result<Client, ClientError> {
        let mut config = self.config();
        config.timeout = self.limit().unwrap_or(usual.max(self.dial_timeout));
        config.user = self.user(input)?;
        // Otherwise the client loads certificates only if it needs them.
        if Tunnel::from_env().is_some() {
            config.connector = Some(Arc::new(self.connector("h2")?));
        }
        Ok(Client::new(config)?)
    }

    /// The same client for work that takes as long as it takes, unless the command line has a time. It still gives up on
    /// a member that is down.
    pub(crate) fn unhurried(&self, client: &Client) -> Client {
        match self.limit() {
            Some(limit) => client.with_timeout(limit),
            None => {
                (client.with_timeout(Duration::MAX)).with_patience(SHORT.max(self.dial_timeout))
            }
        }
    }

    /// Runs `work` until `--command-timeout`.
    pub(crate) async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let limit = self.limit().unwrap_or(Duration::MAX);
        let done = timeout(limit, work).await;
        done.map_err(|_| ClientError::Timeout(limit))?
    }

    /// Waits for the next message of a stream.
    pub(crate) async fn soon<T>(
        &self,
        next: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ClientError> {
        let limit = LONG.max(self.limit().unwrap_or_default());
        let next = timeout(limit, next).await;
        Ok(next.map_err(|_| ClientError::Silent(limit))??)
    }

    /// `--command-timeout`. 0 means "not set".
    pub(crate) fn limit(&self) -> Option<Duration> {
        self.command_timeout.filter(|limit| !limit.is_zero())
    }

    fn config(&self) -> Config {
        let mut config = Config::new(&self.endpoints().join(","));
        config.set_tls_flags(
            [&self.cacert, &self.cert, &self.key],
            self.insecure_skip_tls_verify,
        );
        // These stay if their options are 0.
        (config.dial_timeout, config.keepalive_time) = (DIAL_TIMEOUT_MAX, Duration::MAX);
        config.set_time_flags([
            self.dial_timeout,
            self.keepalive_time,
            self.keepalive_timeout,
        ]);
        config.is_secure = !self.insecure_transport;
        config.token = self.token().cloned();
        if self.max_request_bytes > 0 {
            config.request_bytes_max = self.max_request_bytes;
        }
        if self.max_recv_bytes > 0 {
            config.response_bytes_max = self.max_recv_bytes;
        }
        config
    }

    fn token(&self) -> Option<&HeaderValue> {
        let given = self.auth_jwt_token.as_ref();
        given.filter(|token| !token.is_empty())
    }

    /// The user; none if there is a token. Asks for the password if necessary.
    fn user(&self, input: Input) -> Result<Option<User>, ClientError> {
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        let (user, secret) = (text(&self.user), text(&self.password));
        if user.is_empty() || self.token().is_some() {
            if !user.is_empty() {
                warn::no_effect("user", "--auth-jwt-token takes its place");
            } else if !secret.is_empty() {
                warn::no_effect("password", "it needs --user");
            }
            return Ok(None);
        }
        let (name, secret) = match (user.split_once(':'), &*secret) {
            (Some((name, secret)), "") => (name, secret.to_owned()),
            (None, "") => (
                &*user,
                password("Password: ", input).map_err(ClientError::Prompt)?,
            ),
            _ => (&*user, secret),
        };
        if secret.is_empty() {
            return Err(ClientError::Password);
        }
        Ok(Some(User::new(name, secret)))
    }
}

/// A client for each of these endpoints alone.
pub(crate) fn each_member(
    client: &Client,
    endpoints: Vec<String>,
) -> Result<Vec<(String, Client)>, Error> {
    let members = endpoints.into_iter().map(|endpoint| {
        let member = client.with_endpoints(slice::from_ref(&endpoint))?;
        Ok((endpoint, member))
    });
    members.collect()
}
