//! The `grpc-proxy` flags that are shared with the server's client port, and the upstream flags that are not
//! implemented.
//!
//! Invariant: an unimplemented flag with a non-default value is always logged or rejected.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use node_config::{Config, Note, features::parse_bool, help};
use node_go::list;
use node_telemetry::log;

use self::Unsupported::{Ignored, Rejected};
use crate::ProxyError;

/// Server flags that have the same meaning for the proxy.
const SHARED_FLAGS: [&str; 12] = [
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-crl-file",
    "self-signed-cert-validity",
    "tls-min-version",
    "tls-max-version",
    "cipher-suites",
    "max-concurrent-streams",
    "grpc-keepalive-min-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
];

/// How to handle a flag that this proxy does not implement.
#[derive(Clone, Copy)]
enum Unsupported {
    /// The flag tunes a limit or log that this proxy does not have. It is ignored, and this reason is logged.
    Ignored(&'static str),
    /// Users rely on the flag for security or consistency. It is rejected with this explanation and suggested fix.
    Rejected(&'static str),
}

/// The upstream proxy flags that are not implemented, with their defaults. Boolean flags default to `false`.
const UNSUPPORTED_FLAGS: [(&str, &str, Unsupported); 6] = [
    (
        "max-send-bytes",
        "1572864",
        Ignored("the request size limit is enforced by the members"),
    ),
    (
        "permit-without-stream",
        "false",
        Ignored("keepalive pings are sent only while a request is in progress"),
    ),
    (
        "enable-pprof",
        "false",
        Ignored("the proxy does not support profiling"),
    ),
    (
        "experimental-enable-grpc-logging",
        "false",
        Ignored("the proxy does not log requests"),
    ),
    (
        "experimental-leasing-prefix",
        "",
        Rejected(
            "writes through this proxy would not invalidate what other proxies have cached, so those would serve \
             stale reads; remove the flag from all proxies of the cluster first",
        ),
    ),
    (
        "experimental-serializable-ordering",
        "false",
        Rejected(
            "a serializable read could return an older revision than the one before it; remove the flag, and use \
             linearizable reads where the order matters",
        ),
    ),
];

/// The flags from [`SHARED_FLAGS`] and [`UNSUPPORTED_FLAGS`] that the user specified.
pub(crate) struct MemberFlags {
    shared: Vec<(&'static str, String)>,
    /// The unimplemented flags that have non-default values.
    unsupported: Vec<(&'static str, Unsupported)>,
}

impl MemberFlags {
    /// Whether a certificate or key was specified.
    pub(crate) fn has_certificate(&self) -> bool {
        (self.shared.iter()).any(|(name, _)| ["cert-file", "key-file"].contains(name))
    }

    /// Builds a server configuration from these flags and `extra_flags`. Logs the flags that have no effect.
    pub(crate) fn config(&self, extra_flags: &[String]) -> Result<Config, ProxyError> {
        let reject = |message: String| Err(ProxyError::Flag(message));
        for &(name, handling) in &self.unsupported {
            match handling {
                Ignored(reason) => log_ignored(name, reason),
                Rejected(cause) => return reject(format!("--{name} is not supported: {cause}")),
            }
        }
        let is_ca_file =
            |(name, file): &(_, String)| *name == "trusted-ca-file" && !file.is_empty();
        if self.shared.iter().any(is_ca_file) && !self.has_certificate() {
            let message = "--trusted-ca-file cannot be enforced, because the proxy has no server certificate; add \
                --cert-file and --key-file (to verify the members instead, use --cacert)";
            return reject(message.into());
        }
        let shared = (self.shared.iter()).map(|(name, value)| format!("--{name}={value}"));
        let flags: Vec<String> = shared.chain(extra_flags.iter().cloned()).collect();
        let mut notes = Vec::new();
        let config = node_config::embedded(&flags, &mut notes);
        let config = config.map_err(|error| ProxyError::Flag(error.to_string()))?;
        notes.retain(|note| !matches!(note, Note::SharedPort | Note::DefaultName(_)));
        notes.iter().for_each(log::log_note);
        Ok(config)
    }
}

/// Logs that a flag has no effect, in the same format as the server.
pub(crate) fn log_ignored(name: &'static str, reason: &'static str) {
    log::log_note(&Note::Ignored { name, reason });
}

impl FromArgMatches for MemberFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let flag_value = |name| matches.get_one::<String>(name);
        let shared = SHARED_FLAGS.iter().filter_map(|&name| {
            let value = match name {
                "cipher-suites" => {
                    let lists: Vec<&String> = matches.get_many(name)?.collect();
                    let mut suites = list::items(&lists);
                    suites.retain(|suite| !suite.is_empty());
                    suites.join(",")
                }
                _ => flag_value(name)?.clone(),
            };
            Some((name, value))
        });
        let unsupported = UNSUPPORTED_FLAGS
            .iter()
            .filter_map(|&(name, default, handling)| {
                let value = flag_value(name)?;
                let is_off = default == "false" && parse_bool(value) == Some(false);
                (value != default && !is_off).then_some((name, handling))
            });
        Ok(MemberFlags {
            shared: shared.collect(),
            unsupported: unsupported.collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = MemberFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for MemberFlags {
    fn augment_args(command: Command) -> Command {
        let flag = |name: &'static str| Arg::new(name).long(name);
        let shared = SHARED_FLAGS.map(|name| {
            let server_flag = help::used_flags().find(|server_flag| server_flag.name == name);
            let shared = flag(name).help(server_flag.map(|server_flag| server_flag.help));
            match name {
                "cipher-suites" => shared
                    .alias("listen-cipher-suites")
                    .action(ArgAction::Append),
                _ => shared,
            }
        });
        let unsupported = UNSUPPORTED_FLAGS.map(|(name, default, _)| match default {
            "false" => {
                let switch = flag(name).num_args(0..=1).require_equals(true);
                switch.default_missing_value("true").hide(true)
            }
            _ => flag(name).hide(true),
        });
        command.args(shared).args(unsupported)
    }

    fn augment_args_for_update(command: Command) -> Command {
        MemberFlags::augment_args(command)
    }
}
