//! A command-line parser that follows Go's `flag` package: `-name x`, `--name=x`, `--switch`, `--switch=false`. Parsing
//! stops at the first non-flag argument.
//!
//! Invariant: each error message starts with Go's message and ends with a hint on how to fix the error.

use go_fmt::quoted;

use super::{
    LoadError::{self, Usage},
    advice,
    settings::Settings,
    table::find,
    value::Kind,
};

/// A parsed command line.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct CommandLine {
    /// The settings specified by flags.
    pub settings: Settings,
    /// The first non-flag argument.
    pub stray: Option<String>,
    /// The argument that precedes `stray`.
    pub before_stray: Option<String>,
    /// Whether `-h` or `--help` was passed. Any arguments after it are not parsed.
    pub help: bool,
}

/// Parses the arguments, without the program name.
pub(crate) fn parse(args: &[String]) -> Result<CommandLine, LoadError> {
    let mut line = CommandLine::default();
    let mut previous: Option<&String> = None;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else {
            line.stray = Some(arg.clone());
            line.before_stray = previous.cloned();
            break;
        };
        let body = body.trim_prefix('-');
        if body.is_empty() {
            line.stray = args.next().cloned();
            break;
        }
        if body.starts_with(['-', '=']) {
            return Err(Usage(format!("bad flag syntax: {arg}")));
        }
        let (name, text) = body
            .split_once('=')
            .map_or((body, None), |(name, text)| (name, Some(text)));
        let Some(flag) = find(name) else {
            if matches!(name, "help" | "h") {
                line.help = true;
                break;
            }
            let suggestion = advice::suggest_flag(name);
            return Err(Usage(format!(
                "flag provided but not defined: -{name}{suggestion}"
            )));
        };
        let is_bool = matches!(flag.kind, Kind::Bool | Kind::Anything);
        let text = match (text, is_bool) {
            (Some(text), _) => text,
            (None, true) => "true",
            (None, false) => match args.next() {
                Some(text) => text,
                None => return Err(Usage(format!("flag needs an argument: -{name}"))),
            },
        };
        let value = flag.parse(text).map_err(|reason| {
            let value_kind = if is_bool { "boolean value" } else { "value" };
            let preposition = if is_bool { "for" } else { "for flag" };
            let next = args.as_slice().first();
            let reason = if text.ends_with(',') && next.is_some_and(|next| !next.starts_with('-')) {
                format!("{reason}; remove the space after the comma")
            } else {
                advice::explain(flag, text, &reason)
            };
            Usage(format!(
                "invalid {value_kind} {} {preposition} -{name}: {reason}",
                quoted(text)
            ))
        })?;
        line.settings.insert(flag, value);
        previous = Some(arg);
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(args: &str) -> Result<CommandLine, LoadError> {
        parse(
            &args
                .split_whitespace()
                .map(str::to_string)
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn flags_accept_one_or_two_dashes_and_an_optional_equals_sign() {
        for args in [
            "-name x",
            "--name x",
            "-name=x",
            "--name=x",
            "--name y --name=x",
        ] {
            assert_eq!(
                parse_line(args).unwrap().settings.text("name"),
                "x",
                "{args}"
            );
        }
        assert!(
            !parse_line("--pre-vote=false")
                .unwrap()
                .settings
                .get::<bool>("pre-vote")
        );
        assert!(
            parse_line("--force-new-cluster")
                .unwrap()
                .settings
                .get::<bool>("force-new-cluster")
        );
        assert_eq!(
            parse_line("--name=a=b").unwrap().settings.text("name"),
            "a=b"
        );
    }

    #[test]
    fn the_first_positional_argument_ends_the_flags() {
        for (args, stray) in [
            ("foo --nosuch", "foo"),
            ("--pre-vote false", "false"),
            ("-- --foo", "--foo"),
            ("-", "-"),
        ] {
            assert_eq!(
                parse_line(args).unwrap().stray.as_deref(),
                Some(stray),
                "{args}"
            );
        }
        assert_eq!(parse_line("--").unwrap().stray, None);
    }

    #[test]
    fn error_prefixes_match_etcd() {
        let cases = [
            ("--nosuch", "flag provided but not defined: -nosuch"),
            ("--name", "flag needs an argument: -name"),
            ("---name x", "bad flag syntax: ---name"),
            ("--=x", "bad flag syntax: --=x"),
            (
                "--heartbeat-interval=abc",
                "invalid value \"abc\" for flag -heartbeat-interval: parse error",
            ),
            (
                "--grpc-keepalive-interval=5",
                "invalid value \"5\" for flag -grpc-keepalive-interval: parse error",
            ),
            (
                "--version=maybe",
                "invalid boolean value \"maybe\" for -version: parse error",
            ),
            (
                "--initial-cluster-state=bad",
                "invalid value \"bad\" for flag -initial-cluster-state: invalid value",
            ),
            (
                "--max-txn-ops=-1",
                "invalid value \"-1\" for flag -max-txn-ops: parse error",
            ),
            (
                "--v2-deprecation=bad",
                "invalid value \"bad\" for flag -v2-deprecation: invalid value \"bad\"",
            ),
            (
                "--feature-gates=Foo=true",
                "invalid value \"Foo=true\" for flag -feature-gates: unrecognized feature gate: Foo",
            ),
            (
                "--listen-peer-urls=http://127.0.0.1",
                "invalid value \"http://127.0.0.1\" for flag -listen-peer-urls: \
                 URL address does not have the form \"host:port\": http://127.0.0.1",
            ),
            (
                "--listen-client-urls=http://127.0.0.1:1, http://127.0.0.1:2",
                "invalid value \"http://127.0.0.1:1,\" for flag -listen-client-urls: \
                 URL scheme must be http, https, unix, or unixs: ; remove the space after the comma",
            ),
            (
                "--cors=foo",
                "invalid value \"foo\" for flag -cors: URL scheme must be http, https, unix, or unixs: foo",
            ),
        ];
        for (args, message) in cases {
            let error = parse_line(args).unwrap_err().to_string();
            assert!(error.starts_with(message), "{args}: {error}");
        }
    }

    #[test]
    fn help_ends_parsing() {
        for args in ["-h", "--help", "--name x -help --nosuch"] {
            assert!(parse_line(args).unwrap().help, "{args}");
        }
    }

    #[test]
    fn go_test_flags_are_accepted() {
        assert!(
            parse_line("--v --snapshot=3 --config x")
                .unwrap()
                .stray
                .is_some()
        );
    }
}
