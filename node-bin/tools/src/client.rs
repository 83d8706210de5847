//! The options of `etcdctl` for the connection of a command-line tool.

use std::{io, time::Duration};

use clap::{Arg, ArgAction, Args, Command};
use console::Term;
use kvstore::pb::etcdserverpb::AuthenticateRequest;
use node_client::{CallError, ClientOptions, GrpcClient, endpoint, tls_flags};
use node_go::duration;
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use transport_http::{
    SharedRecorder, UrlError,
    net::PeerUrl,
    tls::{TlsConnector, TlsSettings},
};

/// Longest wait for the next message of a response, unless `--command-timeout` is longer.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest request and response, unless other sizes are given.
const REQUEST_BYTES_MAX: usize = 2 << 20;
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// Why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// A snapshot must come from a single member.
    #[error("snapshot must be requested to one selected node, not multiple [{0}]")]
    Endpoints(String),
    /// The endpoint is no valid URL.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The connection cannot be established, or the request has failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The user has no password.
    #[error("--user needs a password: NAME:PASSWORD, or --password")]
    Password,
    /// The password cannot be read from the terminal.
    #[error("cannot read the password: {0}")]
    Prompt(io::Error),
    /// The user cannot log in.
    #[error("{0}")]
    Login(String),
    /// The time for the whole command is over.
    #[error("not finished within --command-timeout={}", duration::format(*.0))]
    Timeout(Duration),
    /// The time for a call is over. The last attempt may have had an error. The text is that of etcdctl.
    #[error("context deadline exceeded")]
    Late(Option<CallError>),
    /// The user or the system has ended the command.
    #[error("interrupted")]
    Interrupted,
}

impl ClientError {
    /// The message with what led to it.
    pub(crate) fn explained(&self) -> String {
        match self {
            ClientError::Late(Some(reason)) => format!("{self}: {reason}"),
            _ => self.to_string(),
        }
    }
}

/// The options that select members and the credentials. The environment variables are those of `etcdctl`.
#[derive(Args, Clone)]
pub(crate) struct Connection {
    /// URLs of the members, separated by commas
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        env = "ETCDCTL_ENDPOINTS"
    )]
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
    auth_jwt_token: Option<AsciiMetadataValue>,
    /// Timeout for connecting
    #[arg(long, value_parser = duration::flag, default_value = "2s", env = "ETCDCTL_DIAL_TIMEOUT")]
    dial_timeout: Duration,
    /// Timeout for the whole command; without it, only a member that stops responding is an error
    #[arg(long, value_parser = duration::flag, env = "ETCDCTL_COMMAND_TIMEOUT")]
    command_timeout: Option<Duration>,
    /// Interval of pings
    #[arg(long, value_parser = duration::flag, default_value = "10s", env = "ETCDCTL_KEEPALIVE_TIME")]
    keepalive_time: Duration,
    /// Timeout for the response to a ping
    #[arg(long, value_parser = duration::flag, default_value = "10s", env = "ETCDCTL_KEEPALIVE_TIMEOUT")]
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
    /// The given endpoints as URLs.
    ///
    /// # Errors
    /// `Url` if one is invalid.
    pub(crate) fn endpoints(&self) -> Result<Vec<PeerUrl>, ClientError> {
        let given = self.endpoints.iter();
        given.map(|given| self.endpoint(given)).collect()
    }

    /// The given endpoints as they are.
    pub(crate) fn given_endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Puts other endpoints in the place of the given ones.
    pub(crate) fn set_endpoints(&mut self, endpoints: Vec<String>) {
        self.endpoints = endpoints;
    }

    /// The connection to the destination of a copy, from options that begin with `dest-`.
    pub(crate) fn destination(
        &self,
        endpoint: String,
        option: impl Fn(&str) -> Option<String>,
        insecure_transport: bool,
    ) -> Connection {
        Connection {
            endpoints: vec![endpoint],
            cacert: option("dest-cacert"),
            cert: option("dest-cert"),
            key: option("dest-key"),
            insecure_skip_tls_verify: false,
            insecure_transport,
            user: option("dest-user"),
            password: option("dest-password"),
            auth_jwt_token: None,
            ..self.clone()
        }
    }

    /// An endpoint as URL.
    ///
    /// # Errors
    /// `Url`.
    pub(crate) fn endpoint(&self, given: &str) -> Result<PeerUrl, ClientError> {
        let tls = self.tls();
        let is_secure = tls.self_signed
            || tls.trusted_ca_file.is_some()
            || !tls.is_empty()
            || !self.insecure_transport;
        Ok(endpoint(given, is_secure)?)
    }

    /// Longest time for a call, if one is given.
    pub(crate) fn limit(&self) -> Option<Duration> {
        self.command_timeout
    }

    /// Largest size of a request and of a response, in bytes.
    pub(crate) fn bytes_max(&self) -> (usize, usize) {
        let given = |given: usize, default| if given == 0 { default } else { given };
        (
            given(self.max_request_bytes, REQUEST_BYTES_MAX),
            given(self.max_recv_bytes, RESPONSE_BYTES_MAX),
        )
    }

    /// A connector for this protocol.
    ///
    /// # Errors
    /// `Call` if the certificate files are invalid.
    pub(crate) fn connector(&self, protocol: &str) -> Result<TlsConnector, ClientError> {
        let options = self.options(RESPONSE_TIMEOUT);
        let connector = options.connector(protocol, &SharedRecorder::default());
        Ok(connector.map_err(CallError::from)?)
    }

    /// The settings of a connection.
    pub(crate) fn options(&self, response_timeout: Duration) -> ClientOptions {
        ClientOptions {
            tls: self.tls(),
            dial_timeout: self.dial_timeout,
            response_timeout,
            keepalive_time: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            token: self.token().cloned(),
        }
    }

    /// Connects to a member and logs the [`user`](Self::user) in, if there is one.
    ///
    /// # Errors
    /// `Call`.
    pub(crate) async fn connect(
        &self,
        url: &PeerUrl,
        user: Option<AuthenticateRequest>,
    ) -> Result<GrpcClient, ClientError> {
        let limit = self.command_timeout;
        let options =
            self.options(limit.map_or(RESPONSE_TIMEOUT, |limit| limit.max(RESPONSE_TIMEOUT)));
        Ok(GrpcClient::connect(options, url, user).await?)
    }

    /// Runs `work` until `--command-timeout`.
    ///
    /// # Errors
    /// `Timeout`, or the error of `work`.
    pub(crate) async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        match self.command_timeout {
            None => work.await,
            Some(limit) => {
                let done = timeout(limit, work).await;
                done.map_err(|_| ClientError::Timeout(limit))?
            }
        }
    }

    fn tls(&self) -> TlsSettings {
        tls_flags(
            [&self.cacert, &self.cert, &self.key],
            self.insecure_skip_tls_verify,
        )
    }

    fn token(&self) -> Option<&AsciiMetadataValue> {
        let given = self.auth_jwt_token.as_ref();
        given.filter(|token| !token.is_empty())
    }

    /// The user and the password; none if there is a token. Asks for the password if necessary.
    pub(crate) fn user(&self) -> Result<Option<AuthenticateRequest>, ClientError> {
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        let (user, secret) = (text(&self.user), text(&self.password));
        if user.is_empty() || self.token().is_some() {
            return Ok(None);
        }
        let (name, secret) = match (user.split_once(':'), &*secret) {
            (Some((name, secret)), "") => (name, secret.to_owned()),
            (None, "") => (&*user, password("Password: ").map_err(ClientError::Prompt)?),
            _ => (&*user, secret),
        };
        if secret.is_empty() {
            return Err(ClientError::Password);
        }
        Ok(Some(AuthenticateRequest {
            name: name.to_owned().into(),
            password: secret.into(),
        }))
    }
}

/// Asks for a password. Without a terminal it is the next line of standard input.
pub(crate) fn password(prompt: &str) -> io::Result<String> {
    let terminal = Term::stderr();
    let password = if terminal.is_term() {
        terminal.write_str(prompt)?;
        terminal.read_secure_line()?
    } else {
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        line
    };
    Ok(password.trim_end_matches(['\r', '\n']).to_owned())
}
