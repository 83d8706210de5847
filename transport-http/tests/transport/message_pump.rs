//! Runs the example `message_pump` as two processes. This test binary starts itself twice.

use std::{
    env,
    process::{Command, Stdio},
};

#[path = "../../examples/message_pump.rs"]
mod example;

/// The arguments of the example, separated by spaces. Set in the two processes.
const END: &str = "MESSAGE_PUMP_END";

#[tokio::main(flavor = "current_thread")]
async fn one_end(arguments: &str) {
    let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
    println!("{}", example::pump(&arguments).await.unwrap());
}

#[test]
fn two_processes_exchange_a_thousand_messages_each_way() {
    if let Ok(arguments) = env::var(END) {
        return one_end(&arguments);
    }
    let [one, two] = [(), ()].map(|()| format!("http://127.0.0.1:{}", testkit::free_port()));
    let ends = [
        format!("1 {one} 2 {two} 1000"),
        format!("2 {two} 1 {one} 1000"),
    ];
    let processes = ends.map(|arguments| {
        Command::new(env::current_exe().unwrap())
            .args([
                "--exact",
                "message_pump::two_processes_exchange_a_thousand_messages_each_way",
                "--nocapture",
            ])
            .env(END, arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    });
    for (id, process) in (1..).zip(processes) {
        let output = process.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let expected = format!("{id}: 1000 sent and acknowledged, 1000 received");
        assert!(
            output.status.success() && said.contains(&expected),
            "{said}"
        );
    }
}
