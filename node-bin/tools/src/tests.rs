//! Tests the shared argument handling against the real commands.

use clap::Command;
use node_cli::unused::{check_proxy, specified_options};
use node_proxy::Proxy;

use super::*;

fn parse(command: Command, line: &str) -> ArgMatches {
    command.try_get_matches_from(line.split(' ')).unwrap()
}

#[test]
fn only_options_that_the_command_does_not_use_are_reported() {
    for (line, expected) in [
        ("x get k --endpoints=a:1 --cacert=c --hex", &[][..]),
        ("x get k --debug --timeout=1s", &["timeout", "debug"]),
        ("x get k --debug=false --timeout=", &[]),
        ("x lock k --timeout=1s", &[]),
        ("x snapshot status f -w json --cacert=c", &["cacert"]),
        (
            "x snapshot status f --insecure-transport --dial-timeout=2s",
            &[],
        ),
        ("x version --debug", &[]),
    ] {
        assert_eq!(
            specified_options(&parse(node_etcdctl::command(), line)),
            expected,
            "{line}"
        );
    }
    let matches = parse(
        node_etcdutl::command(),
        "x defrag --data-dir=d --endpoints=a:1",
    );
    assert_eq!(specified_options(&matches), ["endpoints"]);
}

#[test]
fn a_proxy_rejects_security_options_that_it_would_ignore() {
    for (line, is_accepted) in [
        ("gateway start --cacert=c", false),
        ("gateway start --cert=c", false),
        ("gateway start --cacert= --insecure-discovery", true),
        ("grpc-proxy start --cacert=c --debug", true),
        ("grpc-proxy start --user=root:secret", false),
        ("grpc-proxy start --auth-jwt-token=t", false),
        ("grpc-proxy start --insecure-transport=false", false),
        ("grpc-proxy start --insecure-transport=true", true),
    ] {
        let matches = parse(lenient(Tools::<Proxy>::command()), &format!("x {line}"));
        assert_eq!(check_proxy(&matches).is_ok(), is_accepted, "{line}");
    }
}

fn reorder_args(line: &str) -> Option<String> {
    let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
    let reordered = subcommand::reorder_args(&lenient(Tools::<Proxy>::command()), &args)?;
    let reordered: Vec<_> = reordered
        .iter()
        .map(|word| word.to_str().unwrap())
        .collect();
    Some(reordered.join(" "))
}

#[test]
fn options_may_precede_the_command() {
    for (line, expected) in [
        ("x snapshot save a.db", "x snapshot save a.db"),
        (
            "x --endpoints=u snapshot save a.db",
            "x snapshot save --endpoints=u a.db",
        ),
        (
            "x --endpoints u --insecure-skip-tls-verify snapshot --cacert c save a.db -w json",
            "x snapshot save --endpoints u --insecure-skip-tls-verify --cacert c a.db -w json",
        ),
        ("x -w table snap stat f", "x snapshot status -w table f"),
        ("x -wjson snap stat f", "x snapshot status -wjson f"),
        ("x --data-dir=d defrag", "x defrag --data-dir=d"),
        ("x snapshot --help", "x snapshot --help"),
        ("x snapshot s", "x snapshot s"),
    ] {
        assert_eq!(reorder_args(line).as_deref(), Some(expected), "{line}");
    }
}

#[test]
fn the_last_value_of_a_repeated_option_wins() {
    for (line, name) in [
        ("x grpc-proxy start", "client-crl-file"),
        ("x snapshot restore a.db", "name"),
    ] {
        let line = format!("{line} --{name} a --{name}=b");
        let tools = lenient(Tools::<Proxy>::command());
        let matches = tools.try_get_matches_from(line.split(' ')).unwrap();
        let (_, group) = matches.subcommand().unwrap();
        let (_, command) = group.subcommand().unwrap();
        assert!(command.get_raw(name).unwrap().eq(["b"]), "{line}");
    }
}

#[test]
fn server_flags_do_not_select_a_tool() {
    for line in [
        "x",
        "x --name snapshot",
        "x --name=n --data-dir defrag",
        "x -data-dir snapshot",
        "x --data-dir snapshot --name n",
        "x -wal-dir snapshot",
        "x --version",
        "x unknown",
    ] {
        assert_eq!(reorder_args(line), None, "{line}");
    }
}
