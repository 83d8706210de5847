//! Collects what happens in a run: the history, the members' logs, and the events shown in the report.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
    panic,
    sync::Arc,
    thread,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raft_node::audit::Audit;
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

use crate::{
    channel::{Receiver, Sender, channel},
    history::{Applied, History, Leadership, MembersFileEvent, Observation},
    system::{self, Process},
};

/// Maximum time that a thread sleeps after it logs a trigger, a line that a fault is waiting for. The fault hits it
/// during that sleep, or slightly later.
const MAX_TRIGGER_DELAY: Duration = Duration::from_micros(500);

/// What a member with `--self-heal` logs before it bootstraps a cluster.
pub const BOOTSTRAP_MESSAGE: &str = "healing: all initial members are empty";
/// How long a thread sleeps after logging that line, if a fault is waiting for it.
const BOOTSTRAP_TRIGGER_DELAY: Duration = Duration::from_secs(1);

/// The shared record that all processes of a run write to. Clones share the same state.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<JournalState>>);

#[derive(Default)]
pub struct JournalState {
    pub history: History,
    pub audit: Audit,
    pub lines: Vec<Line>,
    /// Counts of the events that a run is expected to contain.
    pub counts: BTreeMap<String, u64>,
    /// The member that runs in each process.
    pub members: BTreeMap<Process, usize>,
    /// Processes that may belong to a second cluster: clones, members of an earlier cluster, and wiped members whose flags
    /// name only themselves. Their terms and entries are left out of the history, and they must not serve clients.
    pub outsiders: BTreeSet<Process>,
    /// The members that have lost files. No other member may self-heal.
    pub corrupt_members: BTreeSet<usize>,
    /// Faults that are waiting for a log line that contains the text.
    triggers: Vec<(String, Sender<usize>)>,
}

/// A line of a member's log, or an event of the simulation.
pub struct Line {
    pub at: Duration,
    /// `None` for an event.
    pub member: Option<usize>,
    pub text: String,
}

impl Journal {
    /// Creates a journal that captures the logs and panics of this process. Call it only once.
    pub fn install() -> Result<Journal, String> {
        let journal = Journal::default();
        let subscriber = tracing_subscriber::registry().with(journal.clone());
        tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
        let hook_journal = journal.clone();
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            // The simulator itself may panic while it has the lock.
            let members = hook_journal.0.try_lock().map(|state| state.members.clone());
            match members.unwrap_or_default().get(&Process::current()) {
                Some(member) => hook_journal
                    .record_violation("liveness: a member panics", format!("n{member} {panic}")),
                None => system::outside_simulation(|| {
                    default_hook(panic);
                    std::process::abort()
                }),
            }
        }));
        Ok(journal)
    }

    /// Locks the journal. Do not block or await while holding the guard.
    pub fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.0.lock()
    }

    /// Records an event for the report.
    pub fn record_event(&self, text: String) {
        self.lock().record_event(system::now(), text);
    }

    /// Records a violation of `rule`.
    pub fn record_violation(&self, rule: &'static str, text: String) {
        self.lock()
            .history
            .violations
            .push((system::now(), rule, text));
    }

    /// Returns a channel that receives the next member to log this text.
    pub fn subscribe_to_trigger(&self, text: &str) -> Receiver<usize> {
        let (sender, receiver) = channel();
        self.lock().triggers.push((text.into(), sender));
        receiver
    }
}

impl JournalState {
    pub fn count(&mut self, counter: &str) {
        *self.counts.entry(counter.into()).or_default() += 1;
    }

    pub fn record_observation(&mut self, member: usize, observation: Observation) {
        self.history
            .observations
            .push((system::now(), member, observation));
    }

    /// Records a log line if it describes a step of self-healing.
    fn record_healing_step(&mut self, at: Duration, member: usize, text: &str) {
        let cluster = || text.rsplit('=').next().unwrap_or_default().to_owned();
        let observation = if text.starts_with(BOOTSTRAP_MESSAGE) {
            Observation::Founds(cluster())
        } else if let Some(role) = text.strip_prefix("healing: joining as a ") {
            let cluster = cluster();
            let is_learner = role.starts_with("learner");
            Observation::Joins {
                cluster,
                is_learner,
            }
        } else if text.starts_with("healing: moved the old files aside") {
            let is_damaged = self.history.settings.mistakes && self.corrupt_members.remove(&member);
            self.count("directories put aside");
            Observation::PutsAside { is_damaged }
        } else if text.starts_with("disk: remove") && text.contains("damaged-") {
            Observation::Deletes(text.into())
        } else if text.starts_with("ready to serve client requests") {
            Observation::Serves
        } else {
            return;
        };
        self.history.observations.push((at, member, observation));
    }

    fn record_event(&mut self, at: Duration, text: String) {
        let member = None;
        self.lines.push(Line { at, member, text });
    }

    /// Records a member's log event. Returns the faults that were waiting for it, with their triggers.
    fn record_log(
        &mut self,
        at: Duration,
        member: usize,
        event: &Event<'_>,
    ) -> Vec<(String, Sender<usize>)> {
        let target = event.metadata().target();
        let level = event.metadata().level();
        let is_outsider = self.outsiders.contains(&Process::current());
        if target == "applied" {
            let mut applied = Applied {
                at,
                member,
                ..Applied::default()
            };
            event.record(&mut applied);
            self.history
                .applied
                .extend((!is_outsider).then_some(applied));
            return Vec::new();
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a `String` cannot fail.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                "local_member_id" => Ok(()),
                name => write!(text, " {name}={value:?}"),
            };
        });
        if *level == Level::DEBUG {
            // The server itself does not log pre-votes.
            if text.contains("became pre-candidate") {
                self.history.election_events.push((at, member));
            }
            return Vec::new();
        }
        let fired_triggers = self
            .triggers
            .extract_if(.., |(trigger, _)| text.contains(&**trigger));
        let fired_triggers = fired_triggers.collect();
        if is_outsider {
            let member = Some(member);
            let text = format!("{level} {text}");
            self.lines
                .extend((target != "disk").then_some(Line { at, member, text }));
            return fired_triggers;
        }
        self.record_healing_step(at, member, &text);
        if self.history.settings.members_file
            && let Some(event) = MembersFileEvent::parse(&text)
        {
            self.history.members_file_events.push((at, member, event));
            if let MembersFileEvent::Decides(_) = event {
                self.count("changes of members");
            }
        }
        if target == "disk" {
            return fired_triggers;
        }
        let term = text
            .rsplit_once(" at term ")
            .and_then(|(_, term)| term.parse().ok());
        if let Some(term) = term {
            let leadership = Leadership { at, member, term };
            let words = Vec::from_iter(text.split(' '));
            match words[..] {
                [_, "became", "leader", ..] => {
                    self.history.leaders.push(leadership);
                    self.record_event(at, format!("n{member} leads in term {term}"));
                }
                [_, "became", ..] => self.history.election_events.push((at, member)),
                [_, id, "elected", "leader", leader, ..] if id != leader => {
                    self.history.followers.push(leadership)
                }
                _ => {}
            }
        } else if text.starts_with("cluster version is updated") && !text.ends_with("\"3.0\"") {
            self.history.formed_at.get_or_insert(at);
        } else if text.ends_with("cause=\"a slow snapshot\"") {
            self.history.snapshot_transfers.push((at, member));
        } else if text.starts_with("sending database snapshot") {
            self.history.snapshots += 1;
        } else if text.starts_with("receiving database snapshot") {
            self.history.snapshot_receivers.push((at, member));
        } else if text.starts_with("sending entries from the WAL") {
            self.count("catch-ups from the WAL");
            self.record_event(at, format!("n{member} sends entries from its WAL"));
        } else if text.starts_with("resuming database snapshot") {
            self.count("resumed snapshots");
        } else if text.contains("sending buffer is full") && text.contains("streamMsgAppV2") {
            let rule = "links: the queue of an append stream overflows";
            self.history
                .violations
                .push((at, rule, format!("n{member} {text}")));
        } else if text.starts_with("applied snapshot") {
            self.count("snapshot installs");
            self.record_event(at, format!("n{member} has installed a snapshot"));
        } else if text.starts_with("healing: the data equals") {
            self.count("healings");
            self.record_event(at, format!("n{member} has healed"));
        } else if text.starts_with("this member's data is damaged")
            && !self.corrupt_members.contains(&member)
            && !self.history.settings.mistakes
        {
            let violation = (
                at,
                "healing: a sound member heals",
                format!("n{member} {text}"),
            );
            self.history.violations.push(violation);
        }
        let member = Some(member);
        let text = format!("{level} {text}");
        self.lines.push(Line { at, member, text });
        fired_triggers
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let is_for_simulator = matches!(
            (metadata.target(), *metadata.level()),
            ("applied" | "disk", _) | ("raft", Level::DEBUG)
        );
        metadata.is_event() && (*metadata.level() <= Level::INFO || is_for_simulator)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(member) = self.lock().members.get(&Process::current()).copied() else {
            return;
        };
        let at = system::now();
        for (trigger, fault_tx) in
            system::outside_simulation(|| self.lock().record_log(at, member, event))
        {
            fault_tx.send(member);
            thread::sleep(match &*trigger {
                BOOTSTRAP_MESSAGE => BOOTSTRAP_TRIGGER_DELAY,
                _ => MAX_TRIGGER_DELAY.mul_f64(rand::random()),
            });
        }
    }
}

/// Parses the event that raft-node's apply loop emits.
impl Visit for Applied {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "index" => self.index = value,
            _ => self.entry.term = value,
        }
    }

    fn record_i64(&mut self, _: &Field, entry_type: i64) {
        self.entry.changes_members = entry_type != 0;
    }

    fn record_bytes(&mut self, _: &Field, data: &[u8]) {
        self.entry.data = Bytes::copy_from_slice(data);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}
