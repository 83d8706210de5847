//! Exchanges messages between two processes, without Raft.
//!
//! Start two instances, with the IDs and URLs swapped:
//!
//! ```sh
//! cargo run -p transport-http --example message_pump -- 1 http://127.0.0.1:7001 2 http://127.0.0.1:7002 1000
//! cargo run -p transport-http --example message_pump -- 2 http://127.0.0.1:7002 1 http://127.0.0.1:7001 1000
//! ```
//!
//! Each process sends 1000 appends, which the other acknowledges. Both exit once all messages have been acknowledged.
//! You can start them in either order, because the transport keeps dialing until it connects.
//!
//! The transport may drop messages when a connection breaks or a queue is full, and it never retransmits. Like Raft,
//! this example therefore resends unacknowledged messages itself.

use std::{env, error::Error, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Entry, Message, MessageType},
};
use transport_http::{RaftEvent, RaftEvents, Transport, TransportConfig};

/// Maximum number of unacknowledged messages.
const WINDOW: u64 = 256;
/// If no message was acknowledged for this long, the missing ones are sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// Overall timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a finished process keeps responding, in case its last acknowledgement was lost.
const LINGER: Duration = Duration::from_millis(600);
/// An arbitrary cluster ID that both processes share. Members of other clusters are rejected.
const CLUSTER: ClusterId = ClusterId(0x7075_6d70);

/// The state of one process.
struct Pump {
    local: u64,
    remote: u64,
    transport: Transport,
    /// Number of appends that each process sends.
    count: u64,
    /// Number of this process's appends that were sent, and that were acknowledged.
    sent: u64,
    acknowledged: u64,
    /// Number of consecutive appends received from the other process.
    received: u64,
    remote_is_done: bool,
}

impl Pump {
    async fn run(&mut self, mut events: RaftEvents) -> Result<(), &'static str> {
        let mut resend_timer = interval(RESEND_INTERVAL);
        resend_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_acknowledged = 0;
        while !(self.is_done() && self.remote_is_done) {
            tokio::select! {
                event = events.recv() => self.handle(event.ok_or("the transport has stopped")?),
                _ = resend_timer.tick() => {
                    if self.acknowledged == last_acknowledged {
                        self.sent = self.acknowledged;
                    }
                    last_acknowledged = self.acknowledged;
                    self.report_progress();
                }
            }
            self.fill_window();
        }
        self.report_progress();
        let deadline = Instant::now() + LINGER;
        loop {
            tokio::select! {
                Some(event) = events.recv() => self.handle(event),
                () = sleep_until(deadline) => return Ok(()),
            }
        }
    }

    fn handle(&mut self, event: RaftEvent) {
        // Failure reports can be ignored here, because lost messages are resent on a timer.
        let RaftEvent::Message(message) = event else {
            return;
        };
        match message.kind() {
            Some(MessageType::Append) => {
                // The messages after a gap will be sent again.
                if message.index == self.received {
                    self.received += message.entries.len() as u64;
                }
                self.report_progress();
            }
            Some(MessageType::AppendResponse) => {
                self.acknowledged = self.acknowledged.max(message.index);
                self.remote_is_done |= message.commit == self.count;
            }
            _ => {}
        }
    }

    fn fill_window(&mut self) {
        let window_end = self.count.min(self.acknowledged + WINDOW);
        self.sent = self.sent.max(self.acknowledged);
        let messages: Vec<Message> = (self.sent..window_end)
            .map(|index| Message {
                index,
                entries: vec![Entry {
                    term: 1,
                    index: index + 1,
                    data: Bytes::from(format!("message {} of {}", index + 1, self.local)),
                    ..Entry::default()
                }],
                ..self.message(MessageType::Append)
            })
            .collect();
        self.sent = window_end;
        // `send` never waits. The messages of one call are written together.
        self.transport.send(messages);
    }

    /// Tells the other process how many of its appends have arrived, and how many local ones have been acknowledged.
    fn report_progress(&self) {
        self.transport.send(vec![Message {
            index: self.received,
            commit: self.acknowledged,
            ..self.message(MessageType::AppendResponse)
        }]);
    }

    fn is_done(&self) -> bool {
        self.acknowledged == self.count && self.received == self.count
    }

    fn message(&self, kind: MessageType) -> Message {
        Message {
            msg_type: kind as i32,
            from: self.local,
            to: self.remote,
            term: 1,
            ..Message::default()
        }
    }
}

/// Runs until all messages have arrived on both sides. Returns a summary.
///
/// The arguments are the ID and URL of this process, the ID and URL of the other one, and the number of messages to
/// send.
pub(crate) async fn pump(arguments: &[String]) -> Result<String, Box<dyn Error>> {
    let [local, local_url, remote, remote_url, count] = arguments else {
        return Err("usage: message_pump ID URL ID_OF_THE_OTHER URL_OF_THE_OTHER COUNT".into());
    };
    let local: u64 = local.parse()?;
    let remote: u64 = remote.parse()?;
    let address = local_url
        .strip_prefix("http://")
        .ok_or("URLs begin with http://")?;
    let config = TransportConfig::new(MemberId(local), CLUSTER);
    let (transport, events) = Transport::start_with_events(config)?;
    transport.listen(address).await?;
    transport.add_peer(MemberId(remote), std::slice::from_ref(remote_url))?;

    let started = Instant::now();
    let mut pump = Pump {
        local,
        remote,
        transport: transport.clone(),
        count: count.parse()?,
        sent: 0,
        acknowledged: 0,
        received: 0,
        remote_is_done: false,
    };
    let outcome = timeout(TIMEOUT, pump.run(events)).await;

    transport.stop().await;
    outcome.map_err(|_| "gave up: the other end does not answer")??;
    Ok(format!(
        "{local}: {} sent and acknowledged, {} received, in {:?}",
        pump.acknowledged,
        pump.received,
        started.elapsed()
    ))
}

#[tokio::main]
#[allow(dead_code, reason = "the test of this example calls `pump`")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    println!("{}", pump(&arguments).await?);
    Ok(())
}
