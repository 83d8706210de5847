use std::assert_matches;

use super::*;

/// Command lines used by CI, the documentation, and binaries that re-execute themselves. `''` is an empty argument.
const KNOWN_COMMAND_LINES: &str = "
    up; up --load --backup --check --release; fix; go; macos; failover; verify --no-tests; codegen --check
    test; test kvstore --fast; test node-bin/tools lease --all --jobs 8; test --ignored; nightly; nightly soak --long
    alone; alone transport-http raft-node --minimal; alone --light; alone --abort
    check-crates --light; sbom folder; build-go-tools; soak uniform; bench restarts --no-baseline
    deny; deny --no-advisories; contents folder; tutorial; book
    layers; released; crash --seed 1 --short; crash --server file
    simulate; simulate --seeds 0..500 --twice; simulate --seconds 3600; simulate --planted --seeds 0..9
    simulate --replica --seed 1; simulate --heal; simulate --mistakes; simulate --backup; simulate --here none
    simulate --plan file --bug name --log
    soak --minutes 1 --seed 2; soak ours; soak mixed; soak space; soak healing; soak kubernetes --server file
    compare --seed 1 --sequences 100; compare certificates; compare frames; compare settings; compare settings quota
    compare faults '' --server file --short; compare clients --short --server file --seed 3
    compare clients --seeds 0..9 --jobs 1; clients --short; clients faults; clients faults k3s --sample 1
    interop; interop members --short; interop dns
    suites; suites TestKV --go; suites common --sample 1; suites e2e TestCtl --tools; suites proxy --server file
    suites robustness Issue --rounds 5 --release 3.7.3; suites kubernetes; suites kubernetes TestWatch --go
    monitoring; monitoring alerts Leader; monitoring doctor '' --server file; monitoring console; monitoring lint
    monitoring layouts '' --server file --sample 1; monitoring idle; monitoring screenshot
    bench --json file; bench all; bench all watch --server a; bench tls --case put --server a --against b --json file
    bench generator; bench kubernetes; bench backup; bench transport; bench links; bench replica; bench ranges
    bench nodes; bench quiet; bench watch; bench lease; bench tools; bench store --keys 800000 --value-bytes 10000 --only-ours
    bench storms --short --seconds 1 --workers 2 --container --only-ours
    helm --lint; helm --kubeconfig file --image a:b; helm scale restore --kubeconfig file --image a:b --keep
    pgo --profile file; fuzz; fuzz wal snap --seconds 20; dist --only-make --profile file; dist --only-try";

fn parse_line(line: &str) -> Result<XtaskCommand, clap::Error> {
    let args = line.split_whitespace().map(|arg| arg.replace("''", ""));
    parse(&move_subcommands_first(args.collect()))
}

#[test]
fn known_command_lines_are_accepted() {
    for line in KNOWN_COMMAND_LINES.trim().split([';', '\n']) {
        parse_line(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn options_may_precede_their_subcommand() {
    for (line, canonical) in [
        ("--release up", "up --release"),
        ("alone a --minimal b", "alone a b --minimal"),
        ("bench --short storms", "bench storms --short"),
        ("bench --keys 5 store", "bench store --keys 5"),
        ("bench --case lease watch", "bench watch --case lease"),
        ("compare --short faults cut", "compare faults cut --short"),
        ("compare --seed 1 clients", "compare clients --seed 1"),
        (
            "suites --rounds 2 robustness",
            "suites robustness --rounds 2",
        ),
    ] {
        assert_eq!(
            parse_line(line).unwrap(),
            parse_line(canonical).unwrap(),
            "{line}"
        );
    }
}

#[test]
fn a_command_accepts_its_arguments_after_a_subcommand() {
    for (line, part) in [
        ("suites KV --go", None),
        ("suites e2e KV --go", Some(Suite::E2e)),
    ] {
        let Ok(XtaskCommand::Workflow(Workflow::Suites(suites))) = parse_line(line) else {
            panic!("{line}");
        };
        assert_eq!(
            (suites.part, suites.test, suites.go),
            (part, Some("KV".into()), true)
        );
    }
    let soak = parse_line("soak ours --minutes 2").unwrap();
    assert_matches!(
        soak,
        XtaskCommand::Workflow(Workflow::Soak(Soak { minutes: 2, .. }))
    );
}

#[test]
fn the_help_lists_every_command_in_exactly_one_group() {
    let help = parse_line("--help").unwrap_err().to_string();
    for name in XtaskCommand::command()
        .get_subcommands()
        .map(Command::get_name)
    {
        assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for line in [
        "crash --seed",
        "crash --seed x",
        "simulate --seeds 3",
        "simulate --seeds 5..5",
        "simulate --seeds ..5",
        "simulate --heal --backup",
        "simulate --planted --heal",
        "alone --light kvstore",
        "test --all --ignored",
        "bench storms store",
        "bench watch --short",
        "suites e2e --rounds 2",
        "suites --go --server file",
        "suites --go e2e --server file",
        "monitoring lint text",
        "interop nothing",
        "helm",
        "helm --image a:b",
        "helm --lint scale",
    ] {
        assert!(parse_line(line).is_err(), "{line}");
    }
}

#[test]
fn each_command_documents_its_options_requirements_and_duration() {
    XtaskCommand::command().debug_assert();
    let tree = XtaskCommand::command();
    let mut commands = Vec::from_iter(tree.get_subcommands());
    while let Some(command) = commands.pop() {
        let help = command.clone().render_long_help().to_string();
        assert!(
            help.contains("\nNeeds: ") && help.contains("\nTakes"),
            "{help}"
        );
        // If a command has no doc comment, clap uses the one on its options struct.
        assert!(
            command.get_about().is_some() && !help.starts_with("The options"),
            "{help}"
        );
        assert!(
            command.get_arguments().all(|arg| arg.get_help().is_some()),
            "{help}"
        );
        commands.extend(command.get_subcommands());
    }
}
