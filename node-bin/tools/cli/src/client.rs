//! The `etcdctl` connection options, shared by the command-line tools.

use std::{io, slice, sync::Arc, time::Duration};

use clap::{Arg, ArgAction, Args, Command};
use http::HeaderValue;
use kvstore::ApplyError;
use node_client::{Client, Code, Config, Error, User, endpoint};
use node_go::{duration, list};
use tokio::time::timeout;
use transport_http::{
    SharedRecorder,
    net::PeerUrl,
    tls::{Tls, TlsConnector},
};

use crate::{
    password::{Input, read_password},
    tunnel::Tunnel,
    warn,
};

/// Default request timeout, used unless `--command-timeout` is set.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default timeout for commands that have none in upstream etcdctl. Also the idle timeout for streams.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// Connection timeout for `--dial-timeout=0`. It matches grpc-go's timeout for one connection attempt.
const MAX_DIAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The command needs exactly one endpoint, because a snapshot must come from a single member.
    #[error("snapshot must be requested to one selected node, not multiple [{0}]")]
    Endpoints(String),
    /// The connection or the request failed.
    #[error("{0}")]
    Rpc(#[from] Error),
    /// No password was provided for the user.
    #[error("--user needs a password: NAME:PASSWORD, or --password")]
    Password,
    /// The password cannot be read from the terminal.
    #[error("cannot read the password: {0}")]
    Prompt(io::Error),
    /// The command timed out.
    #[error("the command did not finish within --command-timeout={}", duration::format(*.0))]
    Timeout(Duration),
    /// The member stopped sending data.
    #[error("the member has sent nothing for {}", duration::format(*.0))]
    Stalled(Duration),
    /// The command was interrupted by a signal.
    #[error("interrupted")]
    Interrupted,
}

/// Formats an error as upstream etcdctl does, omitting the cause of a timeout.
pub fn format_error_tersely(error: &Error) -> String {
    match error {
        Error::Timeout(_) => Error::Timeout(None).to_string(),
        _ => error.to_string(),
    }
}

/// Whether `error` is the server error `expected`. In etcd's API, errors are identified by their status message.
pub fn is_status(error: &Error, expected: ApplyError) -> bool {
    matches!(error, Error::Status { message, .. } if *message == expected.to_string())
}

/// Whether the server does not have the requested method.
pub fn is_unimplemented(error: &Error) -> bool {
    matches!(
        error,
        Error::Status {
            code: Code::Unimplemented,
            ..
        }
    )
}

/// Whether a request was rejected because its user is missing or does not have permission.
pub fn is_denied(error: &Error) -> bool {
    is_status(error, ApplyError::PermissionDenied) || is_status(error, ApplyError::UserEmpty)
}

/// Options for endpoints and credentials. They use the same environment variables as `etcdctl`.
#[derive(Args, Clone)]
pub struct Connection {
    /// Comma-separated list of member endpoints
    #[arg(long, default_value = "127.0.0.1:2379", env = "ETCDCTL_ENDPOINTS")]
    endpoints: Vec<String>,
    /// CA file used to verify server certificates
    #[arg(long, env = "ETCDCTL_CACERT")]
    cacert: Option<String>,
    /// Client certificate
    #[arg(long, env = "ETCDCTL_CERT")]
    cert: Option<String>,
    /// Private key for the client certificate
    #[arg(long, env = "ETCDCTL_KEY")]
    key: Option<String>,
    /// Skip verification of server certificates
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    insecure_skip_tls_verify: bool,
    /// Use plain HTTP for endpoints without a scheme, unless a certificate is given
    #[arg(long, default_value = "true", env = "ETCDCTL_INSECURE_TRANSPORT")]
    insecure_transport: bool,
    /// User to authenticate as, given as NAME or NAME:PASSWORD
    #[arg(long, env = "ETCDCTL_USER")]
    user: Option<String>,
    /// Password for --user
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// JWT to authenticate with instead of a user name and password
    #[arg(long, env = "ETCDCTL_AUTH_JWT_TOKEN", hide_env_values = true)]
    auth_jwt_token: Option<HeaderValue>,
    /// Connection timeout; 0 means 20s
    #[arg(long, value_parser = duration::flag, default_value = "2s", env = "ETCDCTL_DIAL_TIMEOUT")]
    dial_timeout: Duration,
    /// Timeout for the whole command; if unset, most requests time out after 5s, and long operations when the member stops responding
    #[arg(long, value_parser = duration::flag, env = "ETCDCTL_COMMAND_TIMEOUT")]
    command_timeout: Option<Duration>,
    /// Interval between keepalive pings; at least 10s, or 0 to disable them
    #[arg(long, value_parser = duration::flag, default_value = "10s", env = "ETCDCTL_KEEPALIVE_TIME")]
    keepalive_time: Duration,
    /// Timeout for a keepalive ping to be acknowledged
    #[arg(long, value_parser = duration::flag, default_value = "6s", env = "ETCDCTL_KEEPALIVE_TIMEOUT")]
    keepalive_timeout: Duration,
    /// Maximum request size in bytes; 0 means 2 MiB
    #[arg(long, default_value = "0", env = "ETCDCTL_MAX_REQUEST_BYTES")]
    max_request_bytes: usize,
    /// Maximum response size in bytes; 0 means 2 GiB
    #[arg(long, default_value = "0", env = "ETCDCTL_MAX_RECV_BYTES")]
    max_recv_bytes: usize,
}

fn reject_discovery(domain: &str) -> Result<String, &'static str> {
    match domain {
        "" => Ok(String::new()),
        _ => Err("DNS discovery is not supported; list the members with --endpoints"),
    }
}

/// Returns all global `etcdctl` options, including those that have no effect in node-bin.
pub fn all_options() -> Vec<Arg> {
    let string_options = ["discovery-srv-name", "timeout"];
    let switches = ["hex", "insecure-discovery", "debug"];
    let discovery = Arg::new("discovery-srv").long("discovery-srv").short('d');
    let format = Arg::new("write_out").long("write-out").short('w');
    let connection = Connection::augment_args(Command::new(""))
        .args(string_options.map(|name| Arg::new(name).long(name)))
        .args(switches.map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue)))
        .args([format, discovery.value_parser(reject_discovery)]);
    connection.get_arguments().cloned().collect()
}

impl Connection {
    /// Returns the configured endpoints.
    pub fn endpoints(&self) -> Vec<String> {
        endpoint::split(&list::items(&self.endpoints))
    }

    /// Replaces the configured endpoints.
    pub fn set_endpoints(&mut self, endpoints: Vec<String>) {
        self.endpoints = endpoints;
    }

    /// Returns the connection options for the destination of `make-mirror`.
    pub fn destination(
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

    /// Returns a copy of these options without the user or token.
    pub fn anonymous(&self) -> Connection {
        Connection {
            user: None,
            password: None,
            auth_jwt_token: None,
            ..self.clone()
        }
    }

    /// Returns the options for connecting to `url` without any credentials. Such a client sends no secrets, so it does
    /// not verify the server's certificate.
    pub fn without_credentials(&self, url: &PeerUrl) -> Connection {
        Connection {
            insecure_skip_tls_verify: url.is_https(),
            ..self.destination(url.to_string(), Default::default(), true)
        }
    }

    /// Whether clients authenticate as a user.
    pub fn has_user(&self) -> bool {
        self.token().is_none() && self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// Parses an endpoint into a URL.
    pub fn url(&self, address: &str) -> Result<PeerUrl, Error> {
        Ok(endpoint::parse(address, self.config().prefers_tls())?)
    }

    /// Creates a connector for this protocol that honors `HTTPS_PROXY`.
    pub fn connector(&self, protocol: &str) -> Result<TlsConnector, Error> {
        let tls = Tls::load(self.config().tls_for(protocol), &SharedRecorder::default())?;
        Ok(match Tunnel::from_env() {
            Some(tunnel) => TlsConnector::over(Arc::new(tunnel), tls),
            None => TlsConnector::new(tls),
        })
    }

    /// Creates a client, prompting for the password if necessary. Its request timeout is `default_timeout` unless the command
    /// line sets one.
    pub fn client(&self, default_timeout: Duration, input: Input) -> Result<Client, ClientError> {
        let mut config = self.config();
        config.timeout = self
            .effective_command_timeout()
            .unwrap_or(default_timeout.max(self.dial_timeout));
        config.user = self.user(input)?;
        // Without a tunnel, the client loads certificates only if it needs them.
        if Tunnel::from_env().is_some() {
            config.connector = Some(Arc::new(self.connector("h2")?));
        }
        Ok(Client::new(config)?)
    }

    /// Returns a copy of the client for long-running requests, with no timeout unless the command line sets one.
    /// Requests still fail if the member is down.
    pub fn long_running_client(&self, client: &Client) -> Client {
        match self.effective_command_timeout() {
            Some(limit) => client.with_timeout(limit),
            None => (client.with_timeout(Duration::MAX))
                .with_retry_timeout(SHORT_TIMEOUT.max(self.dial_timeout)),
        }
    }

    /// Runs `work`, subject to `--command-timeout`.
    pub async fn with_command_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let limit = self.effective_command_timeout().unwrap_or(Duration::MAX);
        let result = timeout(limit, work).await;
        result.map_err(|_| ClientError::Timeout(limit))?
    }

    /// Waits for the next message of a stream.
    pub async fn with_idle_timeout<T>(
        &self,
        next: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ClientError> {
        let limit = LONG_TIMEOUT.max(self.effective_command_timeout().unwrap_or_default());
        let next = timeout(limit, next).await;
        Ok(next.map_err(|_| ClientError::Stalled(limit))??)
    }

    /// Returns `--command-timeout`, treating 0 as unset.
    pub fn effective_command_timeout(&self) -> Option<Duration> {
        self.command_timeout.filter(|limit| !limit.is_zero())
    }

    fn config(&self) -> Config {
        let mut config = Config::new(&self.endpoints().join(","));
        config.set_tls_flags(
            [&self.cacert, &self.cert, &self.key],
            self.insecure_skip_tls_verify,
        );
        // These values apply if the command line sets the dial timeout or the keepalive time to 0.
        config.dial_timeout = MAX_DIAL_TIMEOUT;
        config.keepalive_time = Duration::MAX;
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
        let token = self.auth_jwt_token.as_ref();
        token.filter(|token| !token.is_empty())
    }

    /// Returns the user, or `None` if a token is set. Prompts for the password if necessary.
    fn user(&self, input: Input) -> Result<Option<User>, ClientError> {
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        let user = text(&self.user);
        let secret = text(&self.password);
        if user.is_empty() || self.token().is_some() {
            if !user.is_empty() {
                warn::no_effect("user", "--auth-jwt-token takes precedence");
            } else if !secret.is_empty() {
                warn::no_effect("password", "it needs --user");
            }
            return Ok(None);
        }
        let (name, secret) = match (user.split_once(':'), &*secret) {
            (Some((name, secret)), "") => (name, secret.to_owned()),
            (None, "") => (
                &*user,
                read_password("Password: ", input).map_err(ClientError::Prompt)?,
            ),
            _ => (&*user, secret),
        };
        if secret.is_empty() {
            return Err(ClientError::Password);
        }
        Ok(Some(User::new(name, secret)))
    }
}

/// Creates a separate client for each endpoint.
pub fn per_endpoint_clients(
    client: &Client,
    endpoints: Vec<String>,
) -> Result<Vec<(String, Client)>, Error> {
    let members = endpoints.into_iter().map(|endpoint| {
        let member = client.with_endpoints(slice::from_ref(&endpoint))?;
        Ok((endpoint, member))
    });
    members.collect()
}
