//! The flags of `grpc-proxy` that its port for clients shares with a member, and those without effect.

use clap::{Arg, ArgMatches, Args, Command, Error, FromArgMatches};
use node_config::{Config, LoadError, help};

/// Flags of a member with the same meaning.
const SHARED: [&str; 12] = [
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
/// Flags that need not do anything here: they tune a cache, limits or logs that this proxy does not have.
const IGNORED: [&str; 2] = ["max-send-bytes", "experimental-leasing-prefix"];
const IGNORED_SWITCHES: [&str; 4] = [
    "permit-without-stream",
    "enable-pprof",
    "experimental-serializable-ordering",
    "experimental-enable-grpc-logging",
];

/// The given flags of [`SHARED`], as a member's command line has them.
pub(crate) struct MemberFlags(Vec<String>);

impl MemberFlags {
    /// Whether a certificate or a key is given.
    pub(crate) fn has_certificate(&self) -> bool {
        let mut given = self.0.iter();
        given.any(|flag| flag.starts_with("--cert-file=") || flag.starts_with("--key-file="))
    }

    /// The configuration of a member with these flags and `more`.
    pub(crate) fn config(&self, more: &[String]) -> Result<Config, LoadError> {
        let flags: Vec<&str> = self.0.iter().chain(more).map(String::as_str).collect();
        Config::from_flags(&flags)
    }
}

impl FromArgMatches for MemberFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given = SHARED.iter().filter_map(|name| {
            let value = matches.get_one::<String>(name)?;
            Some(format!("--{name}={value}"))
        });
        Ok(MemberFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = MemberFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for MemberFlags {
    fn augment_args(command: Command) -> Command {
        let flag = |name: &'static str| Arg::new(name).long(name);
        let shared = SHARED.map(|name| {
            let known = help::used_flags().find(|known| known.name == name);
            let shared = flag(name).help(known.map(|known| known.help));
            match name {
                "cipher-suites" => shared.alias("listen-cipher-suites"),
                _ => shared,
            }
        });
        let switches = IGNORED_SWITCHES.map(|name| {
            let switch = flag(name).num_args(0..=1).require_equals(true);
            switch.default_missing_value("true").hide(true)
        });
        command
            .args(shared)
            .args(IGNORED.map(|name| flag(name).hide(true)))
            .args(switches)
    }

    fn augment_args_for_update(command: Command) -> Command {
        MemberFlags::augment_args(command)
    }
}
