//! Tests of how `cargo xtask` handles subcommands.

use std::process::{Command, Output};

fn xtask(args: &[&str]) -> Output {
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.args(args).output().unwrap()
}

#[test]
fn a_missing_or_unknown_subcommand_lists_all_subcommands() {
    for args in [&[][..], &["code"], &[""]] {
        let output = xtask(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let list = String::from_utf8(output.stderr).unwrap();
        for subcommand in ["up", "test", "layers", "simulate", "crash", "dist"] {
            assert!(list.contains(&format!("\n  {subcommand} ")), "{list}");
        }
    }
}

#[test]
fn help_builds_nothing() {
    for subcommand in ["codegen", "simulate", "bench storms", "interop tls"] {
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        xtask.env("CARGO", "false").env_remove("XTASK_BUILT");
        let output = xtask
            .args(subcommand.split(' '))
            .arg("--help")
            .output()
            .unwrap();
        assert!(output.status.success(), "{subcommand}");
        assert!(
            String::from_utf8(output.stdout)
                .unwrap()
                .contains("Needs: ")
        );
    }
}

#[test]
fn unexpected_subcommand_arguments_are_rejected() {
    for args in [
        ["test", "--faster"],
        ["up", "--now"],
        ["layers", "all"],
        ["released", "all"],
        ["soak", "all"],
    ] {
        let output = xtask(&args);
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            error.starts_with(&format!("xtask {}: ", args[0])),
            "{error}"
        );
    }
}
