//! Global `etcdctl` options that a command accepts but does not use, because scripts pass them to every command.
//!
//! Invariant: if the command line sets an unused option to a non-default value, a tool prints a warning. The `gateway`
//! and `grpc-proxy` commands fail instead, unless the option is known to be irrelevant to security. Environment
//! variables are not reported, because all commands share one environment.

use std::sync::LazyLock;

use clap::{Arg, ArgMatches, parser::ValueSource};
use node_config::Note;
use node_telemetry::log;

use crate::{client::all_options, warn};

/// The options that a proxy may ignore.
const IGNORABLE_OPTIONS: [&str; 13] = [
    "command-timeout",
    "debug",
    "dial-timeout",
    "discovery-srv-name",
    "hex",
    "insecure-discovery",
    "insecure-skip-tls-verify",
    "keepalive-time",
    "keepalive-timeout",
    "max-recv-bytes",
    "max-request-bytes",
    "timeout",
    "write-out",
];

/// Commands that only print information about the program. They never warn, since a shell alias may add options.
const INFO_COMMANDS: [&str; 4] = ["completion", "help", "man", "version"];

/// The unused options, registered under IDs that no command reads.
pub(crate) static OPTIONS: LazyLock<Vec<Arg>> = LazyLock::new(|| {
    let hidden_options = all_options().into_iter().map(|option| {
        // clap accepts only static IDs.
        let id: &str = format!("unused {}", option.get_id()).leak();
        option.id(id).hide(true)
    });
    hidden_options.collect()
});

/// Returns the names of the unused options that appear on the command line.
pub fn specified_options(mut matches: &ArgMatches) -> Vec<&'static str> {
    while let Some((name, sub_matches)) = matches.subcommand() {
        if INFO_COMMANDS.contains(&name) {
            return Vec::new();
        }
        matches = sub_matches;
    }
    let is_specified = |option: &&Arg| {
        let id = option.get_id().as_str();
        if !matches.ids().any(|matched_id| matched_id == id)
            || matches.value_source(id) != Some(ValueSource::CommandLine)
        {
            return false;
        }
        let default = option.get_default_values().first();
        match matches.try_get_one::<bool>(id) {
            Ok(is_on) => is_on != Some(&default.is_some()),
            Err(_) => (matches.get_raw(id).into_iter().flatten()).any(|value| {
                !value.is_empty() && default.is_none_or(|default| **default != *value)
            }),
        }
    };
    let specified = OPTIONS.iter().filter(is_specified);
    specified.filter_map(Arg::get_long).collect()
}

/// Warns about options that a tool does not use.
pub fn report(matches: &ArgMatches) {
    for name in specified_options(matches) {
        warn::no_effect(name, "this command does not use it");
    }
}

/// Logs the options that a proxy does not use, or returns an error if one of them must not be ignored.
pub fn check_proxy(matches: &ArgMatches) -> Result<(), String> {
    for name in specified_options(matches) {
        if !IGNORABLE_OPTIONS.contains(&name) {
            return Err(format!(
                "--{name} is an etcdctl option and does not secure this proxy's connections; remove it. Clients send \
                 their own credentials, and only grpc-proxy supports TLS, with --cacert or https endpoints"
            ));
        }
        let reason = "this proxy does not use it";
        log::log_note(&Note::Ignored { name, reason });
    }
    Ok(())
}
