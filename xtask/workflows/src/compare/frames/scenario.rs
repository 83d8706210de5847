//! What a client does on one connection, and the transcript of what it sees.

use std::{fmt, time::Duration};

use serde_json::Value;
use tokio::{sync::watch, time::timeout};

/// Timeout for something that a scenario expects to happen.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    /// The JSON gateway and the other HTTP endpoints.
    Http1,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Grpc => "gRPC",
            Protocol::Http1 => "HTTP/1",
        })
    }
}

#[derive(Clone)]
pub struct Scenario {
    pub name: String,
    /// The gRPC method path, or the start of an HTTP/1 request line, such as `GET /health`.
    pub target: String,
    pub headers: Vec<(&'static str, &'static str)>,
    pub steps: Vec<Step>,
    /// Whether etcd must respond without an error. This keeps a mistake in the request from passing unnoticed.
    pub expects_success: bool,
}

/// One action of the client. Over HTTP/1, all requests are sent at the start, as one body.
#[derive(Clone, PartialEq)]
pub enum Step {
    /// Sends a request in the gateway's JSON form. Its placeholders, such as `$REVISION`, are replaced first.
    Send(Value),
    /// Sends the prefix of an oversized gRPC message, or text that is not JSON.
    SendInvalid,
    /// Ends the gRPC request stream.
    HalfClose,
    /// Shuts down the sending direction of the socket.
    HalfCloseSocket,
    /// Waits until this many messages have arrived in total, or the response has ended.
    Receive(usize),
    /// Waits until the response has ended.
    End,
    /// Waits until the server has closed the connection.
    Closed,
    /// Waits briefly, to show that nothing more arrives.
    Idle,
    /// Includes the server's HTTP/2 settings in the transcript.
    Settings,
    /// Opens the flow-control window once the request's timeout has expired. Until then, the window is narrow.
    ReadLate,
    /// Posts to the gateway on another connection.
    Post(&'static str, Value),
    /// Starts the learner that has been added. The scenario is repeated until the learner is ready for it.
    StartLearner,
    /// Sends SIGTERM. The server is restarted after the scenario.
    Terminate,
}

/// Something that the client has observed.
#[derive(Clone)]
pub enum Event {
    Setting(String),
    Line(String),
    Message(String),
    /// The response is complete, or has been aborted.
    End,
    Closed,
}

/// Collects the events of a connection.
#[derive(Clone, Default)]
pub struct Recorder(watch::Sender<Vec<Event>>);

impl Recorder {
    pub fn push(&self, event: Event) {
        self.0.send_modify(|events| events.push(event));
    }

    pub fn push_line(&self, line: impl Into<String>) {
        self.push(Event::Line(line.into()));
    }

    /// Waits for the event that `step` expects. A timeout becomes part of the transcript.
    pub async fn wait(&self, step: &Step) {
        let is_done = |events: &Vec<Event>| {
            let mut messages = 0;
            events.iter().any(|event| match event {
                Event::Closed => true,
                Event::End => *step != Step::Closed,
                Event::Message(_) => {
                    messages += 1;
                    *step == Step::Receive(messages)
                }
                _ => false,
            })
        };
        let mut events = self.0.subscribe();
        if timeout(STEP_TIMEOUT, events.wait_for(is_done))
            .await
            .is_err()
        {
            self.push_line("(timed out)");
        }
    }

    /// Renders the events up to the end of the response, or beyond it if the scenario waits for the connection's end.
    pub fn transcript(&self, steps: &[Step]) -> Transcript {
        let mut lines = Vec::new();
        for event in self.0.borrow().iter() {
            match event {
                Event::Setting(line) if steps.contains(&Step::Settings) => lines.push(line.clone()),
                Event::Line(line) | Event::Message(line) => lines.push(line.clone()),
                Event::End if !steps.contains(&Step::Closed) => break,
                Event::Closed => lines.push("(connection closed)".into()),
                Event::End | Event::Setting(_) => {}
            }
        }
        Transcript::new(lines)
    }
}

/// The lines that describe a response. Consecutive duplicates count once, because the servers may group data
/// differently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transcript(Vec<String>);

impl Transcript {
    pub fn new(mut lines: Vec<String>) -> Transcript {
        lines.dedup();
        Transcript(lines)
    }

    /// Removes the lines that contain one of these substrings.
    pub fn without(&self, patterns: &[&str]) -> Transcript {
        let should_retain = |line: &&String| !patterns.iter().any(|pattern| line.contains(pattern));
        Transcript::new(self.0.iter().filter(should_retain).cloned().collect())
    }

    pub fn is_success(&self) -> bool {
        let contains = |text| self.0.iter().any(|line| line.contains(text));
        contains("status: 200")
            && !contains("an error")
            && (contains("grpc-status: 0") || !contains("grpc-status"))
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| writeln!(f, "    {line}"))
    }
}
