//! The table of all commands. Names, options and defaults are those of etcdctl 3.6. The table also has the commands in
//! [`files`], which come from etcdctl 3.5.

use std::{ffi::OsString, ops::RangeInclusive};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use node_cli::{client::Connection, reference::GLOBAL_OPTIONS_HEADING};
use node_doctor::Doctor;
use node_etcdutl::{Restore, Status};

use super::{
    Arguments, Failure,
    Format::{self, Fields, Json, Protobuf, Simple, Table},
    Outcome, PreparedCommand, check, completion, du, endpoints, files, help, keys, leases, locks,
    manual, members, mirror,
    options::{List, Number, Switch, Text},
    print, top, txn, undelete, usage_failure, users, version, watch,
};
use crate::defragment::warn_if_cluster_flag_set;
use Run::{Delegated, Local, WithMembers};

/// A command.
pub(crate) struct Entry {
    /// The full command name, such as `lease grant`.
    pub name: &'static str,
    /// The arguments, as shown in the help text.
    pub arguments: &'static str,
    /// The allowed number of arguments.
    pub arity: RangeInclusive<usize>,
    about: &'static str,
    options: &'static [Opt],
    /// The supported output formats.
    pub formats: &'static [Format],
    pub run: Run,
}

/// How a command is run.
pub(crate) enum Run {
    /// The command contacts no member, so connection options have no effect.
    Local(fn(Arguments) -> Outcome),
    WithMembers(fn(PreparedCommand) -> Outcome),
    /// The command shares its arguments and options with the same command in `etcdutl` or `node-bin`. The first
    /// function adds them to a parser.
    Delegated(fn(Command) -> Command, fn(&ArgMatches) -> Outcome),
}

struct Opt {
    name: &'static str,
    short: Option<char>,
    value_kind: ValueKind,
    help: &'static str,
}

enum ValueKind {
    Switch { is_on: bool },
    Number(&'static str),
    Text(&'static str),
    List,
}

const fn entry(
    name: &'static str,
    (arguments, arity): (&'static str, RangeInclusive<usize>),
    formats: &'static [Format],
    run: Run,
    about: &'static str,
    options: &'static [Opt],
) -> Entry {
    Entry {
        name,
        arguments,
        arity,
        about,
        options,
        formats,
        run,
    }
}

const fn option(name: &'static str, value_kind: ValueKind, help: &'static str) -> Opt {
    Opt {
        name,
        short: None,
        value_kind,
        help,
    }
}

const fn switch(name: Switch, help: &'static str) -> Opt {
    option(name.name(), ValueKind::Switch { is_on: false }, help)
}

/// A boolean option that is enabled by default and disabled with `=false`.
const fn switch_on(name: Switch, help: &'static str) -> Opt {
    option(name.name(), ValueKind::Switch { is_on: true }, help)
}

const fn number(name: Number, default: &'static str, help: &'static str) -> Opt {
    option(name.name(), ValueKind::Number(default), help)
}

const fn text(name: Text, default: &'static str, help: &'static str) -> Opt {
    option(name.name(), ValueKind::Text(default), help)
}

const fn list(name: List, help: &'static str) -> Opt {
    option(name.name(), ValueKind::List, help)
}

impl Opt {
    const fn short(self, letter: char) -> Opt {
        Opt {
            short: Some(letter),
            ..self
        }
    }

    fn argument(&self) -> Arg {
        let arg = Arg::new(self.name)
            .long(self.name)
            .short(self.short)
            .help(self.help);
        // A value may start with a dash.
        let arg = arg.allow_hyphen_values(true);
        match self.value_kind {
            ValueKind::Switch { is_on: true } => {
                arg.action(ArgAction::SetTrue).default_value("true")
            }
            ValueKind::Switch { .. } => arg
                .action(ArgAction::SetTrue)
                .hide_possible_values(true)
                .hide_default_value(true)
                .allow_hyphen_values(false),
            ValueKind::Number(default) => {
                arg.value_parser(value_parser!(i64)).default_value(default)
            }
            ValueKind::Text("") => arg,
            ValueKind::Text(default) => arg.default_value(default),
            ValueKind::List => arg
                .action(ArgAction::Append)
                .value_parser(value_parser!(OsString)),
        }
    }
}

impl Entry {
    /// Builds the command's parser. `name` is the last word of the full command name.
    pub(crate) fn command(&self, name: &'static str) -> Command {
        let positionals = Arg::new("words").num_args(0..).hide(true);
        let usage = format!("etcdctl {} [OPTIONS] {}", self.name, self.arguments);
        let parser = Command::new(name).override_usage(usage.trim_end().to_owned());
        if let Delegated(with_options, _) = self.run {
            return with_options(parser).about(self.about);
        }
        let mut parser = parser
            .arg(positionals.value_parser(value_parser!(OsString)))
            .args(self.options.iter().map(Opt::argument));
        if self.name == "watch" {
            let command = Arg::new(TRAILING_COMMAND)
                .last(true)
                .num_args(1..)
                .hide(true);
            parser = parser.arg(command.value_parser(value_parser!(OsString)));
        }
        // Set `about` last, because adding the shared options overwrites it.
        with_shared_options(parser.next_help_heading(GLOBAL_OPTIONS_HEADING)).about(self.about)
    }
}

fn with_shared_options(command: Command) -> Command {
    let common = COMMON_OPTIONS
        .iter()
        .map(|(option, variable)| option.argument().env(variable));
    Connection::augment_args(command.args(common))
}

fn shared_options(_: Arguments) -> Outcome {
    let mut shared = with_shared_options(Command::new("etcdctl"))
        .disable_help_flag(true)
        .help_template("Global options:\n\n{options}");
    print(shared.render_help().to_string())
}

fn defragment(prepared: PreparedCommand) -> Outcome {
    match prepared.args.option(Text::DataDir) {
        "" => prepared.run(|cx| Box::pin(endpoints::defragment(cx))),
        data_dir => {
            warn_if_cluster_flag_set(prepared.args.is_set(Switch::Cluster));
            files::defragment(data_dir)
        }
    }
}

fn doctor(matches: &ArgMatches) -> Outcome {
    match Doctor::from_arg_matches(matches)
        .map_err(usage_failure)?
        .run()?
    {
        0 => Ok(()),
        status => Err(Failure::new(status, "")),
    }
}

/// The ID of the argument after `--`, which is the command that `watch` runs.
pub(crate) const TRAILING_COMMAND: &str = "command";
/// The argument limit for commands that ignore extra arguments, as upstream etcdctl does.
const UNLIMITED: usize = usize::MAX;
const NO_ARGS: (&str, RangeInclusive<usize>) = ("", 0..=0);
const IGNORED_ARGS: (&str, RangeInclusive<usize>) = ("", 0..=UNLIMITED);
const NAME: (&str, RangeInclusive<usize>) = ("NAME", 1..=1);
const MEMBER: (&str, RangeInclusive<usize>) = ("MEMBER_ID", 1..=1);
const LEASE: (&str, RangeInclusive<usize>) = ("LEASE_ID", 1..=1);
const USER_ROLE: (&str, RangeInclusive<usize>) = ("USER ROLE", 2..=2);

/// The formats that most commands support.
const STANDARD_FORMATS: &[Format] = &[Simple, Fields, Json, Protobuf];
const NO_FIELDS: &[Format] = &[Simple, Json, Protobuf];
const NO_PROTOBUF: &[Format] = &[Simple, Fields, Json, Table];
/// All output formats. This list is also used for commands that print the same text in every format.
const ALL_FORMATS: &[Format] = &[Simple, Fields, Json, Protobuf, Table];

#[rustfmt::skip]
const COMMON_OPTIONS: &[(Opt, &str)] = &[
    (text(Text::WriteOut, "simple", "Output format: simple, fields, json, protobuf or table").short('w'), "ETCDCTL_WRITE_OUT"),
    (switch(Switch::Hex, "Print keys, values and IDs in hexadecimal"), "ETCDCTL_HEX"),
    (text(Text::DiscoverySrv, "", "Domain to query for SRV records that list the endpoints").short('d'), "ETCDCTL_DISCOVERY_SRV"),
    (text(Text::DiscoverySrvName, "", "Suffix of the service name in SRV queries"), "ETCDCTL_DISCOVERY_SRV_NAME"),
    (switch_on(Switch::InsecureDiscovery, "Accept discovered endpoints that do not use TLS"), "ETCDCTL_INSECURE_DISCOVERY"),
];

const PREFIX: Opt = switch(Switch::Prefix, "Select all keys with the prefix KEY");
const FROM_KEY: Opt = switch(
    Switch::FromKey,
    "Select all keys greater than or equal to KEY",
);
const PREV_KV: Opt = switch(Switch::PrevKv, "Also print the previous key-value pairs");
const CONSISTENCY: Opt = text(
    Text::Consistency,
    "l",
    "Read consistency: l (linearizable) or s (serializable)",
);
const CLUSTER: Opt = switch(
    Switch::Cluster,
    "Use the endpoints of all cluster members instead of --endpoints",
);
const PEER_URLS: Opt = text(
    Text::PeerUrls,
    "",
    "Comma-separated list of the member's peer URLs",
);
const INTERACTIVE: Opt = switch_on(
    Switch::Interactive,
    "Prompt for the password; if false, read one word from standard input",
);

const PERF_PREFIX: &str = "/etcdctl-check-perf/";
const DATASCALE_PREFIX: &str = "/etcdctl-check-datascale/";
const LOAD: Opt = text(Text::Load, "s", "Workload size: s, m, l or xl");
const AUTO_COMPACT: Opt = switch(Switch::AutoCompact, "Compact the history after the test");
const AUTO_DEFRAG: Opt = switch(Switch::AutoDefrag, "Defragment after the test");

/// Runs a command that contacts members. The future is boxed so that the code that runs it is compiled only once, and
/// not once per command.
macro_rules! run_async {
    ($work:path) => {
        WithMembers(|prepared| prepared.run(|cx| Box::pin($work(cx))))
    };
}

/// Every command.
#[rustfmt::skip]
pub(crate) const COMMANDS: &[Entry] = &[
    entry("get", ("KEY [END]", 1..=UNLIMITED), STANDARD_FORMATS, run_async!(keys::get),
        "Prints a key and its value, or all keys in the range [KEY, END)", &[
            PREFIX, FROM_KEY, CONSISTENCY,
            number(Number::Limit, "0", "Maximum number of keys to return; 0 means no limit"),
            number(Number::Rev, "0", "Revision to read at; 0 means the latest"),
            text(Text::Order, "", "Sort order: ASCEND or DESCEND"),
            text(Text::SortBy, "", "Field to sort by: CREATE, KEY, MODIFY, VALUE or VERSION"),
            switch(Switch::KeysOnly, "Return only the keys"),
            switch(Switch::CountOnly, "Return only the number of keys; requires --write-out=fields"),
            switch(Switch::PrintValueOnly, "Print only the values; requires --write-out=simple"),
            number(Number::MinCreateRev, "0", "Return only keys created at or after this revision"),
            number(Number::MaxCreateRev, "0", "Return only keys created at or before this revision"),
            number(Number::MinModRev, "0", "Return only keys last modified at or after this revision"),
            number(Number::MaxModRev, "0", "Return only keys last modified at or before this revision"),
            switch(Switch::Stream, "Stream the result in chunks; requires node-bin or etcd 3.7"),
        ]),
    entry("put", ("KEY [VALUE]", 1..=UNLIMITED), STANDARD_FORMATS, run_async!(keys::put),
        "Sets the value of a key. If VALUE is omitted, it is read from standard input", &[
            text(Text::Lease, "0", "ID of the lease to attach the key to, in hexadecimal"), PREV_KV,
            switch(Switch::IgnoreValue, "Keep the key's current value"),
            switch(Switch::IgnoreLease, "Keep the key's current lease"),
        ]),
    entry("del", ("KEY [END]", 1..=2), STANDARD_FORMATS, run_async!(keys::delete),
        "Deletes a key, or all keys in the range [KEY, END)", &[
            PREFIX, FROM_KEY, PREV_KV,
            switch(Switch::Range, "Delete a range immediately, instead of warning and waiting two seconds"),
        ]),
    entry("undelete", NO_ARGS, &[Simple, Json], run_async!(undelete::undelete),
        "Restores deleted keys. With only --prefix, lists the most recent deletions", &[
            list(List::Prefix, "Restore keys with this prefix; may be repeated"),
            text(Text::KubernetesNamespace, "", "Restore this Kubernetes namespace and its objects, as they were before its deletion"),
            text(Text::KubernetesPrefix, "/registry", "The --etcd-prefix of the Kubernetes API server"),
            number(Number::Rev, "0", "Restore the keys as of this revision, usually the one just before the deletion"),
            text(Text::From, "", "Read the keys from this snapshot file instead of the cluster's history"),
            switch(Switch::Overwrite, "Also revert keys whose values have changed"),
            switch(Switch::Force, "Only warn about a lack of space, a running kube-controller-manager, and changed objects that are encrypted"),
            switch(Switch::Yes, "Write the keys; without this option, they are only listed"),
        ]),
    entry("txn", NO_ARGS, STANDARD_FORMATS, run_async!(txn::txn),
        "Reads comparisons and requests from standard input and runs them as one transaction", &[
            switch(Switch::Interactive, "Prompt for each part of the transaction").short('i'),
        ]),
    entry("watch", ("[KEY [END]] [-- COMMAND...]", 0..=UNLIMITED), STANDARD_FORMATS, run_async!(watch::watch),
        "Watches keys and prints each event, or runs COMMAND for it", &[
            PREFIX, PREV_KV,
            number(Number::Rev, "0", "Revision to start watching from; 0 watches only future events"),
            switch(Switch::ProgressNotify, "Also print progress notifications"),
            switch(Switch::Interactive, "Read watch requests from standard input").short('i'),
        ]),
    entry("compaction", ("REVISION", 1..=1), ALL_FORMATS, run_async!(keys::compaction),
        "Discards the history before a revision", &[
            switch(Switch::Physical, "Wait until the old revisions have been physically removed"),
        ]),
    entry("lease grant", ("SECONDS", 1..=1), STANDARD_FORMATS, run_async!(leases::grant), "Creates a lease", &[]),
    entry("lease revoke", LEASE, STANDARD_FORMATS, run_async!(leases::revoke), "Revokes a lease and deletes its keys", &[]),
    entry("lease timetolive", LEASE, STANDARD_FORMATS, run_async!(leases::time_to_live), "Prints the remaining TTL of a lease", &[
        switch(Switch::Keys, "Also print the keys attached to the lease"),
    ]),
    entry("lease list", IGNORED_ARGS, STANDARD_FORMATS, run_async!(leases::list), "Lists all leases", &[]),
    entry("lease keep-alive", LEASE, STANDARD_FORMATS, run_async!(leases::keep_alive), "Keeps a lease alive by renewing it continuously", &[
        switch(Switch::Once, "Renew the lease once and exit"),
    ]),
    entry("lock", ("NAME [COMMAND...]", 1..=UNLIMITED), STANDARD_FORMATS, run_async!(locks::lock),
        "Acquires a lock and holds it until interrupted, or while COMMAND runs. COMMAND receives SIGTERM if the lock is lost", &[
            number(Number::Ttl, "10", "Session TTL in seconds, after which a dead process's lock is released; 0 means 60"),
            text(Text::Timeout, "0", "Give up if the lock is not acquired within this time, such as 30s"),
        ]),
    entry("elect", ("NAME [VALUE]", 1..=2), STANDARD_FORMATS, run_async!(locks::elect),
        "Campaigns in a leader election, or observes one", &[
            switch(Switch::Listen, "Observe the election and print each leader").short('l'),
        ]),
    entry("member list", IGNORED_ARGS, ALL_FORMATS, run_async!(members::list), "Lists the members", &[CONSISTENCY]),
    entry("member add", ("NAME", 1..=1), NO_FIELDS, run_async!(members::add),
        "Adds a member and prints the settings needed to start it", &[
            PEER_URLS, switch(Switch::Learner, "Add the member as a learner, which does not vote until it is promoted"),
        ]),
    entry("member remove", MEMBER, NO_FIELDS, run_async!(members::remove), "Removes a member", &[]),
    entry("member update", MEMBER, NO_FIELDS, run_async!(members::update),
        "Updates the peer URLs of a member", &[PEER_URLS]),
    entry("member promote", MEMBER, NO_FIELDS, run_async!(members::promote), "Promotes a learner to a voting member", &[]),
    entry("endpoint health", IGNORED_ARGS, NO_PROTOBUF, run_async!(endpoints::health),
        "Checks the health of each endpoint", &[CLUSTER]),
    entry("endpoint status", IGNORED_ARGS, NO_PROTOBUF, run_async!(endpoints::status),
        "Prints the version, database size, leadership and Raft status of each endpoint", &[CLUSTER]),
    entry("endpoint hashkv", IGNORED_ARGS, NO_PROTOBUF, run_async!(endpoints::hash),
        "Prints the hash of each endpoint's key-value history, which should match across members", &[
            CLUSTER, number(Number::Rev, "0", "Last revision to hash; 0 means the latest"),
        ]),
    entry("move-leader", MEMBER, NO_FIELDS, run_async!(members::move_leader), "Transfers leadership to another member", &[]),
    entry("alarm list", NO_ARGS, STANDARD_FORMATS, run_async!(members::alarms), "Lists the active alarms", &[]),
    entry("alarm disarm", NO_ARGS, STANDARD_FORMATS, run_async!(members::disarm), "Clears all alarms", &[]),
    entry("defrag", IGNORED_ARGS, ALL_FORMATS, WithMembers(defragment), "Defragments the members' databases to free disk space", &[
        CLUSTER, text(Text::DataDir, "", "Defragment this data directory of a stopped member instead of --endpoints"),
    ]),
    entry("snapshot save", ("FILE", 1..=1), ALL_FORMATS, WithMembers(members::snapshot), "Saves a snapshot of a member's database to a file", &[]),
    entry("snapshot restore", ("FILE", 1..=1), ALL_FORMATS, Delegated(Restore::augment_args, files::restore),
        "Restores a snapshot file into the data directory for a member of a new cluster", &[]),
    entry("snapshot status", ("FILE", 1..=1), ALL_FORMATS, Delegated(Status::augment_args, files::status),
        "Verifies a snapshot file and prints its hash, revision, key count, size and version", &[]),
    entry("downgrade validate", ("VERSION", 1..=1), NO_FIELDS, run_async!(members::downgrade_validate),
        "Checks whether the cluster can be downgraded to a version", &[]),
    entry("downgrade enable", ("VERSION", 1..=1), NO_FIELDS, run_async!(members::downgrade_enable),
        "Starts a downgrade to an older version", &[]),
    entry("downgrade cancel", IGNORED_ARGS, NO_FIELDS, run_async!(members::downgrade_cancel), "Cancels a downgrade in progress", &[]),
    entry("auth enable", NO_ARGS, ALL_FORMATS, run_async!(users::enable), "Enables authentication", &[]),
    entry("auth disable", NO_ARGS, ALL_FORMATS, run_async!(users::disable), "Disables authentication", &[]),
    entry("auth status", NO_ARGS, NO_FIELDS, run_async!(users::status), "Prints whether authentication is enabled", &[]),
    entry("user add", ("NAME[:PASSWORD]", 1..=1), STANDARD_FORMATS, run_async!(users::add_user), "Adds a user", &[
        INTERACTIVE,
        text(Text::NewUserPassword, "", "Password for the new user"),
        switch(Switch::NoPassword, "Create a user without a password, who can authenticate only with a certificate"),
    ]),
    entry("user delete", NAME, STANDARD_FORMATS, run_async!(users::delete_user), "Deletes a user", &[]),
    entry("user get", NAME, NO_FIELDS, run_async!(users::get_user), "Prints the roles of a user", &[
        switch(Switch::Detail, "Also print the permissions of each role"),
    ]),
    entry("user list", NO_ARGS, NO_FIELDS, run_async!(users::list_users), "Lists all users", &[]),
    entry("user passwd", NAME, STANDARD_FORMATS, run_async!(users::change_password), "Changes a user's password", &[INTERACTIVE]),
    entry("user grant-role", USER_ROLE, STANDARD_FORMATS, run_async!(users::grant_role), "Grants a role to a user", &[]),
    entry("user revoke-role", USER_ROLE, STANDARD_FORMATS, run_async!(users::revoke_role), "Revokes a role from a user", &[]),
    entry("role add", NAME, STANDARD_FORMATS, run_async!(users::add_role), "Adds a role", &[]),
    entry("role delete", NAME, STANDARD_FORMATS, run_async!(users::delete_role), "Deletes a role", &[]),
    entry("role get", NAME, STANDARD_FORMATS, run_async!(users::get_role), "Prints the permissions of a role", &[]),
    entry("role list", NO_ARGS, STANDARD_FORMATS, run_async!(users::list_roles), "Lists all roles", &[]),
    entry("role grant-permission", ("ROLE TYPE KEY [END]", 3..=UNLIMITED), STANDARD_FORMATS, run_async!(users::grant_permission),
        "Grants a role access to a key or range; TYPE is read, write or readwrite", &[PREFIX, FROM_KEY]),
    entry("role revoke-permission", ("ROLE KEY [END]", 2..=UNLIMITED), STANDARD_FORMATS, run_async!(users::revoke_permission),
        "Revokes a permission from a role", &[PREFIX, FROM_KEY]),
    entry("make-mirror", ("DESTINATION", 1..=1), ALL_FORMATS, run_async!(mirror::make_mirror),
        "Copies keys to another cluster, then mirrors subsequent changes", &[
            text(Text::Prefix, "", "Mirror only keys with this prefix"),
            number(Number::Rev, "0", "Skip the initial copy and mirror changes starting at this revision"),
            number(Number::MaxTxnOps, "128", "Maximum number of operations per transaction; 0 means no limit"),
            text(Text::DestPrefix, "", "Prefix that replaces --prefix at the destination"),
            switch(Switch::NoDestPrefix, "Strip --prefix from the keys at the destination"),
            text(Text::DestCert, "", "Client certificate for the destination"),
            text(Text::DestKey, "", "Private key for --dest-cert"),
            text(Text::DestCacert, "", "CA file used to verify the destination's certificate"),
            switch_on(Switch::DestInsecureTransport, "Use plain HTTP if the destination has no URL scheme"),
            text(Text::DestUser, "", "User for the destination, as NAME or NAME:PASSWORD"),
            text(Text::DestPassword, "", "Password for --dest-user"),
        ]),
    entry("check perf", IGNORED_ARGS, ALL_FORMATS, run_async!(check::perf), "Measures the cluster's write performance for one minute", &[
        LOAD, AUTO_COMPACT, AUTO_DEFRAG, text(Text::Prefix, PERF_PREFIX, "Prefix for the test keys"),
    ]),
    entry("check datascale", IGNORED_ARGS, ALL_FORMATS, run_async!(check::datascale),
        "Measures how much memory the first endpoint uses to store many keys", &[
            LOAD, AUTO_COMPACT, AUTO_DEFRAG, text(Text::Prefix, DATASCALE_PREFIX, "Prefix for the test keys"),
        ]),
    entry("doctor", NO_ARGS, ALL_FORMATS, Delegated(Doctor::in_etcdctl, doctor),
        "Diagnoses problems in a cluster and suggests fixes, without changing anything", &[]),
    entry("du", ("[PREFIX]", 0..=1), &[Simple, Json, Table], run_async!(du::du), "Shows which prefixes and keys fill the database", &[
        number(Number::Limit, "10", "Maximum number of prefixes to show"),
        switch(Switch::Prefix, "Has no effect, because the argument is always a prefix"),
    ]),
    entry("top", NO_ARGS, &[Simple, Json, Table], WithMembers(top::top), "Shows which clients load the cluster", &[
        text(Text::Last, "1m", "Period to report on, up to 15m"),
        number(Number::Limit, "20", "Number of rows to show; anything with at least 2% of the load is always named"),
        switch(Switch::Once, "Print one report instead of refreshing it in a terminal"),
        switch(Switch::Cluster, "Send credentials to all advertised client URLs, even to those without TLS"),
    ]),
    entry("help", ("[COMMAND]", 0..=2), ALL_FORMATS, Local(help), "Prints help for a command", &[]),
    entry("options", IGNORED_ARGS, ALL_FORMATS, Local(shared_options), "Prints the global options", &[]),
    entry("version", IGNORED_ARGS, ALL_FORMATS, Local(version), "Prints the version", &[]),
    entry("completion", ("SHELL", 0..=1), ALL_FORMATS, Local(completion), "Prints the completion script for bash, zsh, fish or powershell", &[]),
    entry("man", NO_ARGS, ALL_FORMATS, Local(manual), "Prints the manual page, for `man -l -`", &[]),
];
