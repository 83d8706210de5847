//! Tests of the command line: output, exit codes, and which arguments take effect.

use std::{assert_matches, path::Path, process::Output};

use serde_json::Value;

use crate::member::{MemberProcess, Ports, arguments, node_bin_command};

fn run(args: &[&str], variables: &[(&str, &str)]) -> Output {
    node_bin_command("")
        .args(args)
        .envs(variables.iter().copied())
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The log lines on standard error.
fn log_lines(output: &Output) -> Vec<Value> {
    text(&output.stderr)
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}")))
        .collect()
}

#[test]
fn version_and_help_go_to_standard_output() {
    let output = run(&["--version"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let lines: Vec<String> = text(&output.stdout).lines().map(str::to_string).collect();
    assert!(lines[0].starts_with("etcd Version: 3.6."), "{lines:?}");
    let keys: Vec<&str> = lines
        .iter()
        .map(|line| line.split_once(": ").unwrap().0)
        .collect();
    assert_eq!(
        keys,
        ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]
    );

    let output = run(&["--help"], &[]);
    assert_eq!(
        (output.status.code(), output.stderr.is_empty()),
        (Some(0), true)
    );
    assert!(text(&output.stdout).contains("\n  --initial-cluster-state 'new'\n"));
}

#[test]
fn an_invalid_command_line_exits_with_2_and_prints_the_reason_first() {
    for (args, message) in [
        (&["--nosuch"][..], "flag provided but not defined: -nosuch"),
        (
            &["--heartbeat-interval=abc"],
            "invalid value \"abc\" for flag -heartbeat-interval: parse error",
        ),
        (&["--name"], "flag needs an argument: -name"),
    ] {
        let output = run(args, &[]);
        assert_eq!(
            (output.status.code(), output.stdout.is_empty()),
            (Some(2), true),
            "{args:?}"
        );
        let stderr = text(&output.stderr);
        assert!(
            stderr.starts_with(message) && stderr.contains("Usage:"),
            "{stderr}"
        );
    }
}

#[test]
fn invalid_settings_exit_with_1_and_a_log_line() {
    let output = run(&["--name=x", "--heartbeat-interval=300"], &[]);
    assert_eq!(output.status.code(), Some(1));
    let lines = log_lines(&output);
    let last = lines.last().unwrap();
    assert_eq!(
        (&last["level"], &last["msg"]),
        (&"warn".into(), &"failed to verify flags".into())
    );
    let error =
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]";
    assert_eq!(last["error"], error);
    let running_line = lines
        .iter()
        .find(|line| line["msg"] == "Running: ")
        .unwrap();
    assert_eq!(running_line["args"][1], "--name=x");

    let output = run(&["--peer-cert-file=x"], &[]);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        log_lines(&output).last().unwrap()["error"],
        "KeyFile and CertFile must both be present[key: , cert: x]"
    );
}

#[test]
fn passwords_are_redacted_from_the_log() {
    let output = run(
        &["--heartbeat-interval=300", "--discovery-password", "sesame"],
        &[("ETCD_ROOT_PASSWORD", "sesame")],
    );
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(
        text.contains("--discovery-password") && !text.contains("sesame"),
        "{text}"
    );
    assert!(text.contains("ETCD_ROOT_PASSWORD=(secret)"), "{text}");
}

#[test]
fn setting_both_a_flag_and_its_environment_variable_is_fatal() {
    let output = run(&["--name=y"], &[("ETCD_NAME", "x")]);
    assert_eq!(output.status.code(), Some(1));
    let lines = log_lines(&output);
    let last = lines.last().unwrap();
    assert_eq!(
        (&last["level"], &last["environment-variable"]),
        (&"fatal".into(), &"ETCD_NAME".into())
    );
    assert!(
        last["msg"]
            .as_str()
            .unwrap()
            .starts_with("conflicting environment variable"),
        "{last}"
    );
}

/// Starts the member `m` in this working directory, with `leading_args` before the flags for its name and ports.
fn start_in(dir: &Path, leading_args: &[&str]) -> MemberProcess {
    let ports = Ports::free();
    let mut flags = arguments("m", Path::new(""), ports);
    flags.retain(|flag| flag != "--data-dir" && !flag.is_empty());
    let mut command = node_bin_command("");
    command.args(leading_args).args(flags).current_dir(dir);
    MemberProcess::spawn(command, ports)
}

/// Writes one key and stops the member. Returns the revision of the write.
fn revision_after_put(mut member: MemberProcess) -> i64 {
    member.wait_for_log(crate::member::SERVING);
    let response = member.ports.put("key", "value").unwrap();
    assert!(member.terminate().success());
    response.header.unwrap().revision
}

#[test]
fn a_flag_is_never_mistaken_for_the_program_name() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["etcd", "etcdctl", "etcdutl"] {
        let flag = format!("--data-dir=lib/{name}");
        assert_eq!(revision_after_put(start_in(dir.path(), &[&flag])), 2);
        assert!(dir.path().join("lib").join(name).join("member").is_dir());
    }
    assert!(!dir.path().join("m.etcd").exists());
}

#[test]
fn data_left_elsewhere_by_an_earlier_release_blocks_startup_until_resolved() {
    let dir = tempfile::tempdir().unwrap();
    let start = |leading_args: &[&str]| start_in(dir.path(), leading_args);
    assert_eq!(revision_after_put(start(&[])), 2);

    let (log, code) = start(&["--data-dir=lib/etcd"]).wait_for_exit();
    let error = log.last().unwrap()["error"].as_str().unwrap();
    assert_eq!(code, Some(1));
    assert!(error.contains("/m.etcd, remove that argument"), "{error}");
    assert!(error.ends_with("--data-dir lib/etcd"), "{error}");
    assert!(!dir.path().join("lib").exists());

    assert_eq!(revision_after_put(start(&[])), 3);
    assert_eq!(revision_after_put(start(&["--data-dir", "lib/etcd"])), 2);
    let args_with_binary_name = ["/usr/local/bin/etcd", "--data-dir=lib/etcd"];
    assert_eq!(revision_after_put(start(&args_with_binary_name)), 3);
}

#[test]
fn a_first_start_in_the_default_directory_warns_about_other_data() {
    let dir = tempfile::tempdir().unwrap();
    let overlooked_dirs = || {
        let mut member = start_in(dir.path(), &[]);
        let log = member.wait_for_log(crate::member::SERVING);
        assert!(member.terminate().success());
        let warnings = log.iter().filter(|line| line["level"] == "warn");
        let paths = warnings.filter_map(|line| line["found"].as_str());
        paths.map(String::from).collect::<Vec<_>>()
    };
    assert_eq!(
        revision_after_put(start_in(dir.path(), &["--data-dir=old.etcd"])),
        2
    );
    let paths = overlooked_dirs();
    assert_matches!(&paths[..], [only] if only.ends_with("/old.etcd/member"));
    assert!(overlooked_dirs().is_empty(), "a restart overlooks nothing");
}

#[cfg(target_os = "linux")]
#[test]
fn addresses_are_reused_and_memory_is_not_locked_whatever_the_flags_say() {
    let dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let start = || {
        let mut command = node_bin_command("--socket-reuse-address=false --memory-mlock");
        command.args(arguments("m", dir.path(), ports));
        MemberProcess::start(command, ports)
    };
    let mut member = start();
    // The server closes this connection first, so its end keeps the port in use.
    let _client = std::net::TcpStream::connect(("127.0.0.1", ports.client)).unwrap();
    member.put("key", "").unwrap();
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:"));
    assert_eq!(locked.map(str::trim), Some("0 kB"));
    member.terminate();
    start().put("key", "").unwrap();
}
