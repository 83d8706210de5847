//! `etcdctl`: commands for a running cluster.
//!
//! `table` defines every command with its arguments, options and output formats. The parser, help text, completions
//! and manual page are generated from it. A command builds its request from `Arguments`, then sends it and prints the
//! response with `Context::call`.
//!
//! Invariant: a command that does not support the requested output format sends no request.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

mod arity;
mod check;
mod child_process;
mod defragment;
mod du;
mod endpoints;
mod files;
mod keys;
mod leases;
mod locks;
mod members;
mod message;
mod mirror;
mod options;
mod save;
mod table;
mod top;
mod txn;
mod undelete;
mod users;
mod watch;

use std::{
    env,
    ffi::{OsStr, OsString},
    mem,
    os::unix::ffi::{OsStrExt, OsStringExt},
    process::ExitCode,
};

use bytes::Bytes;
use clap::{ArgMatches, Args, Command, FromArgMatches, ValueEnum, parser::ValueSource};
use clap_complete::Shell;
use futures_util::future::LocalBoxFuture;
use go_fmt::quoted;
use kvstore::{methods::Method, usage::MAX_GROUPS};
use node_cli::{
    client::{Connection, LONG_TIMEOUT, SHORT_TIMEOUT},
    failure::{Failure, Outcome, print, usage_failure},
    lenient,
    password::Input,
    reference, runtime, subcommand, unused,
    values::not_an_id,
    wrap::fit_terminal,
};
use node_client::{Client, Error};
use node_config::{
    discovery::DnsDiscovery,
    srv,
    version::{announced, short},
};
use prost::Message;

pub use self::{defragment::Defragment, save::Save};
use self::{
    options::{List, Number, Switch, Text},
    table::{COMMANDS, Entry, Run, TRAILING_COMMAND},
};

/// The commands that have no timeout in upstream etcdctl.
const LONG_RUNNING: [&str; 9] = [
    "user ",
    "role ",
    "lease timetolive",
    "lease list",
    "lease keep-alive",
    "lock",
    "elect",
    "txn",
    "check ",
];

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

/// The arguments and options of a command.
pub(crate) struct Arguments {
    matches: ArgMatches,
    /// The positional arguments.
    pub positionals: Vec<Bytes>,
}

impl Arguments {
    fn new(entry: &Entry, matches: ArgMatches) -> Outcome<Arguments> {
        let positionals = matches.get_many::<OsString>("words").unwrap_or_default();
        let positionals: Vec<Bytes> = positionals
            .map(|word| word.clone().into_vec().into())
            .collect();
        if !entry.arity.contains(&positionals.len()) {
            return Err(Failure::arguments(arity::error_message(
                entry.name,
                entry.arguments,
                &entry.arity,
                &positionals,
            )));
        }
        Ok(Arguments {
            matches,
            positionals,
        })
    }

    /// Whether a boolean option is set.
    pub(crate) fn is_set(&self, switch: Switch) -> bool {
        self.matches
            .get_one(switch.name())
            .copied()
            .unwrap_or_default()
    }

    pub(crate) fn number(&self, number: Number) -> i64 {
        self.matches
            .get_one(number.name())
            .copied()
            .unwrap_or_default()
    }

    /// Returns `--limit` as the number of rows in a report.
    fn row_limit(&self) -> Outcome<usize> {
        let limit = usize::try_from(self.number(Number::Limit)).ok();
        let limit = limit.filter(|limit| (1..=MAX_GROUPS).contains(limit));
        limit.ok_or_else(|| {
            Failure::arguments(format!("--limit must be between 1 and {MAX_GROUPS}"))
        })
    }

    pub(crate) fn option(&self, text: Text) -> &str {
        self.matches
            .get_one::<String>(text.name())
            .map_or("", String::as_str)
    }

    /// All values of a repeated option.
    fn list(&self, list: List) -> Vec<Bytes> {
        let values = self.matches.get_many::<OsString>(list.name());
        let values = values.unwrap_or_default();
        values
            .map(|value| value.clone().into_vec().into())
            .collect()
    }

    /// Returns a positional argument, or an empty value if it is absent.
    pub(crate) fn positional(&self, index: usize) -> Bytes {
        self.positionals.get(index).cloned().unwrap_or_default()
    }

    /// Returns the arguments after `--`, for commands that run another program.
    fn trailing_command(&self) -> Vec<Bytes> {
        let values = self
            .matches
            .get_many::<OsString>(TRAILING_COMMAND)
            .unwrap_or_default();
        values.map(|word| word.clone().into_vec().into()).collect()
    }

    /// Returns a positional argument as a string.
    pub(crate) fn positional_text(&self, index: usize) -> String {
        String::from_utf8_lossy(&self.positional(index)).into_owned()
    }

    /// Parses a positional argument as a member ID.
    pub(crate) fn member_id(&self, index: usize) -> Outcome<u64> {
        let text = self.positional_text(index);
        u64::from_str_radix(&text, 16).map_err(|error| {
            let problem = not_an_id(&text, &error);
            Failure::arguments(format!("bad member ID arg ({problem}), expecting ID in Hex; `etcdctl member list` shows the IDs"))
        })
    }
}

/// Parses a lease ID.
pub(crate) fn lease_id(text: &str) -> Outcome<i64> {
    i64::from_str_radix(text, 16).map_err(|error| {
        let problem = not_an_id(text, &error);
        Failure::arguments(format!(
            "bad lease ID ({problem}), expecting ID in Hex; `etcdctl lease list` shows the IDs"
        ))
    })
}

/// The arguments, client and output settings of a running command.
pub(crate) struct Context {
    pub args: Arguments,
    pub connection: Connection,
    pub client: Client,
    pub format: Format,
    /// Whether keys, values and IDs are printed in hexadecimal.
    pub is_hex: bool,
}

/// A command whose options have been validated, but which has not yet discovered endpoints or prompted for a password.
pub(crate) struct PreparedCommand {
    name: &'static str,
    pub args: Arguments,
    pub connection: Connection,
    format: Format,
}

impl PreparedCommand {
    /// Runs a command that talks to members.
    fn run(mut self, work: fn(Context) -> LocalBoxFuture<'static, Outcome>) -> Outcome {
        let runtime = runtime()?;
        runtime.block_on(self.discover())?;
        let is_long_running = LONG_RUNNING.iter().any(|name| self.name.starts_with(name));
        let timeout = if is_long_running {
            LONG_TIMEOUT
        } else {
            SHORT_TIMEOUT
        };
        runtime.block_on(work(Context {
            client: self.connection.client(timeout, self.input())?,
            is_hex: self.args.is_set(Switch::Hex),
            connection: self.connection,
            format: self.format,
            args: self.args,
        }))
    }

    fn input(&self) -> Input {
        let args = &self.args;
        let has_data = match self.name {
            "txn" => true,
            "put" => args.positionals.len() < 2 && !args.is_set(Switch::IgnoreValue),
            "watch" => args.is_set(Switch::Interactive),
            "user add" | "user passwd" => !args.is_set(Switch::Interactive),
            _ => false,
        };
        if has_data { Input::Data } else { Input::Unused }
    }

    /// Looks up the endpoints in DNS if `--discovery-srv` is set.
    async fn discover(&mut self) -> Outcome {
        let dns = DnsDiscovery {
            domain: self.args.option(Text::DiscoverySrv).into(),
            service_name: self.args.option(Text::DiscoverySrvName).into(),
            server: None,
        };
        if dns.domain.is_empty() {
            return Ok(());
        }
        let urls = srv::lookup(&dns, srv::CLIENTS).await;
        let mut urls = urls.map_err(|error| Failure::new(1, error.to_string()))?;
        if !self.args.is_set(Switch::InsecureDiscovery) {
            urls.retain(|url| url.is_secure());
        }
        if !urls.is_empty() {
            let urls = urls.iter().map(ToString::to_string).collect();
            self.connection.set_endpoints(urls);
        }
        Ok(())
    }
}

impl Context {
    /// Sends a request and prints the response. `simple` renders it in the `simple` format.
    pub(crate) async fn call<R: Method, T: Into<Vec<u8>>>(
        &self,
        request: R,
        simple: impl FnOnce(&R::Response) -> T,
    ) -> Outcome {
        let response = self.client.call(request).await?;
        self.print_response(R::PATH, &response, simple)
    }

    /// Prints the response of an RPC.
    pub(crate) fn print_response<A: Message, T: Into<Vec<u8>>>(
        &self,
        path: &str,
        response: &A,
        simple: impl FnOnce(&A) -> T,
    ) -> Outcome {
        let bytes = || response.encode_to_vec();
        let output = match self.format {
            Format::Simple | Format::Table => Some(simple(response).into()),
            Format::Protobuf => Some(message::protobuf(path, bytes())),
            Format::Json => {
                message::json(path, &bytes(), self.is_hex).map(|json| (json + "\n").into())
            }
            Format::Fields => message::fields(path, &bytes(), self.is_hex).map(Into::into),
        };
        print(output.ok_or_else(|| Failure::new(1, "cannot decode the server's response"))?)
    }
}

/// Returns the next item of a stream, retrying after transient errors for which `should_retry` returns `true`. Prints a
/// warning before the first retry.
async fn retry_transient<T>(
    mut next: impl AsyncFnMut() -> Result<T, Error>,
    should_retry: fn(&Error) -> bool,
) -> Outcome<T> {
    let mut has_warned = false;
    loop {
        match next().await {
            Err(error) if error.is_transient() && should_retry(&error) => {
                if !mem::replace(&mut has_warned, true) {
                    eprintln!("Warning: {}; trying again", error.cause());
                }
            }
            outcome => return Ok(outcome?),
        }
    }
}

/// Parses a line of `txn` or interactive `watch` input as a command. The first word is the command name.
fn parse_line(words: Vec<Vec<u8>>) -> Outcome<(&'static str, Arguments)> {
    let name = words
        .first()
        .map(|name| String::from_utf8_lossy(name).into_owned());
    let name = name.unwrap_or_default();
    let entry = COMMANDS.iter().find(|entry| entry.name == name);
    let entry =
        entry.ok_or_else(|| Failure::input(format!("unknown command {}", quoted(&name))))?;
    let command = lenient(entry.command(entry.name));
    let matches = command.try_get_matches_from(words.into_iter().map(OsString::from_vec));
    let matches = matches.map_err(usage_failure)?;
    unused::report(&matches);
    Ok((entry.name, Arguments::new(entry, matches)?))
}

/// Runs a command. `args` starts with the name of the program.
pub fn run(args: &[OsString]) -> ExitCode {
    let Err(failure) = try_run(args) else {
        return ExitCode::SUCCESS;
    };
    if !failure.message.is_empty() {
        eprintln!("Error: {}", failure.message);
    }
    ExitCode::from(failure.status)
}

fn try_run(args: &[OsString]) -> Outcome {
    let matches = subcommand::parse(command(), args);
    let matches = matches.map_err(|error| match usage_failure(error) {
        // Use a different exit status for usage errors of `doctor`, where status 1 means that the state of the cluster
        // is unknown.
        failure if failure.status != 0 && subcommand::is_command(&command(), args, "doctor") => {
            Failure::new(node_doctor::INVALID_ARGUMENT, failure.message)
        }
        failure => failure,
    });
    let mut matches = matches?;
    let mut name = String::new();
    while let Some((word, sub_matches)) = matches.remove_subcommand() {
        name += if name.is_empty() { "" } else { " " };
        name += &word;
        matches = sub_matches;
    }
    let entry = COMMANDS.iter().find(|entry| entry.name == name);
    // Not expected to fail, because the parser is built from the same table.
    let entry =
        entry.ok_or_else(|| Failure::new(1, format!("unknown command {}", quoted(&name))))?;
    match entry.run {
        Run::Local(run) => run(Arguments::new(entry, matches)?),
        Run::WithMembers(run) => run(prepare(entry, matches)?),
        Run::Delegated(_, run) => run(&matches),
    }
}

fn prepare(entry: &'static Entry, matches: ArgMatches) -> Outcome<PreparedCommand> {
    for option in Connection::augment_args(Command::new("")).get_arguments() {
        let name = option.get_id().as_str();
        let variable = option
            .get_env()
            .filter(|variable| env::var_os(variable).is_some());
        if let Some(variable) = variable
            && matches.value_source(name) == Some(ValueSource::CommandLine)
        {
            let long = option.get_long().unwrap_or_default();
            let variable = variable.display();
            eprintln!("Warning: --{long} is given, so {variable} has no effect");
        }
    }
    for name in ["cert", "key", "cacert"] {
        let is_specified = matches.value_source(name) == Some(ValueSource::CommandLine);
        if is_specified
            && matches
                .get_one::<String>(name)
                .is_some_and(String::is_empty)
        {
            let text = format!("empty string is passed to --{name} option");
            return Err(Failure::arguments(text));
        }
    }
    let connection = Connection::from_arg_matches(&matches);
    let connection = connection.map_err(|error| Failure::new(1, error.to_string()))?;
    let args = Arguments::new(entry, matches)?;
    let format_name = args.option(Text::WriteOut);
    let format = Format::from_str(format_name, false)
        .map_err(|_| Failure::unsupported("unsupported output format"))?;
    if !entry.formats.contains(&format) {
        let text = format!("{format_name} not supported as output format");
        return Err(Failure::unsupported(text));
    }
    Ok(PreparedCommand {
        name: entry.name,
        args,
        connection,
        format,
    })
}

/// Lists the subcommands of a command group.
fn subcommand_names(group: &str) -> String {
    let names = COMMANDS
        .iter()
        .filter_map(|entry| entry.name.split_once(' '));
    let names = names.filter(|(first, _)| *first == group);
    names.map(|(_, name)| name).collect::<Vec<_>>().join(", ")
}

/// Builds the parser for all commands in the table.
pub fn command() -> Command {
    let mut root = Command::new("etcdctl")
        .about("A command-line client for managing the data and members of an etcd cluster")
        .disable_help_subcommand(true)
        .subcommand_required(true)
        .arg_required_else_help(true);
    for entry in COMMANDS {
        let leaf = |name: &'static str| entry.command(name);
        root = match entry.name.split_once(' ') {
            None => root.subcommand(leaf(entry.name)),
            Some((group, name)) if root.find_subcommand(group).is_some() => {
                root.mut_subcommand(group, |subcommand| subcommand.subcommand(leaf(name)))
            }
            Some((group, name)) => root.subcommand(
                Command::new(group)
                    .about(subcommand_names(group))
                    .subcommand_required(true)
                    .arg_required_else_help(true)
                    .subcommand(leaf(name)),
            ),
        };
    }
    lenient(root)
}

fn version(_: Arguments) -> Outcome {
    let version = announced();
    let api = short(announced());
    print(format!("etcdctl version: {version}\nAPI version: {api}\n"))
}

/// Prints help for the command named by the arguments. Unlike clap's built-in `help`, this accepts options.
fn help(args: Arguments) -> Outcome {
    let mut target = command();
    target.build();
    for word in &args.positionals {
        let Some(subcommand) = target.find_subcommand(OsStr::from_bytes(word)).cloned() else {
            let word = String::from_utf8_lossy(word);
            return Err(Failure::new(
                1,
                format!("unknown command {}", quoted(&*word)),
            ));
        };
        target = subcommand;
    }
    print(fit_terminal(&target.render_help().to_string()))
}

fn completion(args: Arguments) -> Outcome {
    let name = args.positional_text(0);
    let shell = Shell::from_str(&name, true).map_err(|_| {
        let shells: Vec<String> = Shell::value_variants()
            .iter()
            .map(Shell::to_string)
            .collect();
        Failure::new(
            1,
            format!(
                "unknown shell {}; expected one of {}",
                quoted(&name),
                shells.join(", ")
            ),
        )
    })?;
    print(reference::completion_script(shell, command(), "etcdctl"))
}

fn manual(_: Arguments) -> Outcome {
    print(reference::man_page(command()))
}
