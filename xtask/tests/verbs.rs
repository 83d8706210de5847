//! What `cargo xtask` does with its first argument.

use std::process::{Command, Output};

fn xtask(args: &[&str]) -> Output {
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.args(args).output().unwrap()
}

#[test]
fn without_a_verb_it_knows_all_of_them_are_listed() {
    for args in [&[][..], &["code"], &[""]] {
        let output = xtask(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let list = String::from_utf8(output.stderr).unwrap();
        for verb in ["up", "test", "layers", "simulate", "crash", "dist"] {
            assert!(list.contains(&format!("\n  {verb} ")), "{list}");
        }
    }
}

#[test]
fn help_builds_nothing() {
    for verb in ["codegen", "simulate", "bench storms", "interop tls"] {
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        xtask.env("CARGO", "false").env_remove("XTASK_BUILT");
        let output = xtask.args(verb.split(' ')).arg("--help").output().unwrap();
        assert!(output.status.success(), "{verb}");
        assert!(
            String::from_utf8(output.stdout)
                .unwrap()
                .contains("Needs: ")
        );
    }
}

#[test]
fn arguments_that_a_verb_does_not_take_are_refused() {
    for args in [
        ["test", "--faster"],
        ["up", "--now"],
        ["layers", "all"],
        ["api", "all"],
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
