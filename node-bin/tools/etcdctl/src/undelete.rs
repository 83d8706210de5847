//! `undelete`: passes the options to [`node_undelete`], and builds the commands that it suggests to the user.
//!
//! Invariant: a suggested command includes the user's connection options, but never a password or token.

use std::{env, os::unix::ffi::OsStrExt, path::Path};

use bytes::Bytes;
use clap::parser::ValueSource;
use node_cli::{client::all_options, quotes::bytes_for_shell};

use super::{
    Arguments, Context, Format, Outcome,
    options::{List, Number, Switch, Text},
};

const SECRET_OPTIONS: [&str; 2] = ["password", "auth-jwt-token"];

pub(crate) async fn undelete(cx: Context) -> Outcome {
    let options = node_undelete::Options {
        prefixes: cx.args.list(List::Prefix),
        kubernetes_namespace: cx.args.option(Text::KubernetesNamespace).into(),
        kubernetes_prefix: cx.args.option(Text::KubernetesPrefix).into(),
        revision: cx.args.number(Number::Rev),
        file: cx.args.option(Text::From).into(),
        overwrites: cx.args.is_set(Switch::Overwrite),
        is_dry_run: !cx.args.is_set(Switch::Yes),
        is_forced: cx.args.is_set(Switch::Force),
    };
    let cx = node_undelete::Context {
        connection: cx.connection,
        client: cx.client,
        is_json: cx.format == Format::Json,
        is_hex: cx.is_hex,
        command_line: Box::new(move |prefixes| command_line(&cx.args, prefixes)),
    };
    node_undelete::undelete(cx, options).await
}

/// Builds an `undelete` command for these prefixes, or for the user's namespace. It has no source and is a dry run.
fn command_line(args: &Arguments, prefixes: &[Bytes]) -> String {
    // The `etcdctl` in the user's PATH may be upstream's, which has no `undelete`.
    let binary_path = env::args_os().next().unwrap_or_default();
    let mut argv = vec![bytes_for_shell(binary_path.as_bytes())];
    if !Path::new(&binary_path).ends_with("etcdctl") {
        argv.push("etcdctl".into());
    }
    argv.extend(connection_options(args));
    argv.push("undelete".into());
    argv.extend(
        prefixes
            .iter()
            .map(|prefix| format!("--prefix {}", bytes_for_shell(prefix))),
    );
    for option in [Text::KubernetesNamespace, Text::KubernetesPrefix] {
        if args.matches.value_source(option.name()) == Some(ValueSource::CommandLine) {
            let value = bytes_for_shell(args.option(option).as_bytes());
            argv.push(format!("--{} {value}", option.name()));
        }
    }
    if args.is_set(Switch::Overwrite) {
        argv.push("--overwrite".into());
    }
    argv.join(" ")
}

/// Returns the global options from the command line. Environment variables are omitted, since the shell still has them.
fn connection_options(args: &Arguments) -> Vec<String> {
    let matches = &args.matches;
    let mut argv = Vec::new();
    for option in all_options() {
        let id = option.get_id();
        let name = option.get_long().unwrap_or_default();
        if SECRET_OPTIONS.contains(&name)
            || !matches.ids().any(|matched_id| matched_id == id)
            || matches.value_source(id.as_str()) != Some(ValueSource::CommandLine)
        {
            continue;
        }
        let values = matches.get_raw(id.as_str()).unwrap_or_default();
        let mut value = Vec::from_iter(values.map(OsStrExt::as_bytes)).join(&b',');
        if name == "user" {
            value.truncate(value.iter().take_while(|byte| **byte != b':').count());
        }
        argv.push(format!("--{name}={}", bytes_for_shell(&value)));
    }
    argv
}
