//! Runs the example `message_pump` as two processes. This test binary starts itself twice.

use std::{
    env,
    process::{Command, Stdio},
};

#[path = "../../examples/message_pump.rs"]
mod example;

/// Environment variable that passes the example's space-separated arguments to each of the two child processes.
const PUMP_ARGS_ENV: &str = "MESSAGE_PUMP_END";

#[tokio::main(flavor = "current_thread")]
async fn run_pump(arguments: &str) {
    let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
    println!("{}", example::pump(&arguments).await.unwrap());
}

#[test]
fn two_processes_exchange_a_thousand_messages_each_way() {
    if let Ok(arguments) = env::var(PUMP_ARGS_ENV) {
        return run_pump(&arguments);
    }
    let [one, two] = [(), ()].map(|()| format!("http://127.0.0.1:{}", testkit::free_port()));
    let argument_lists = [
        format!("1 {one} 2 {two} 1000"),
        format!("2 {two} 1 {one} 1000"),
    ];
    let processes = argument_lists.map(|arguments| {
        Command::new(env::current_exe().unwrap())
            .args([
                "--exact",
                "message_pump::two_processes_exchange_a_thousand_messages_each_way",
                "--nocapture",
            ])
            .env(PUMP_ARGS_ENV, arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    });
    for (id, process) in (1..).zip(processes) {
        let output = process.wait_with_output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let expected = format!("{id}: 1000 sent and acknowledged, 1000 received");
        assert!(
            output.status.success() && stdout.contains(&expected),
            "{stdout}"
        );
    }
}
