//! Collects what happens in a run: the history, the members' logs, and the events that a report tells.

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
    history::{Applied, History, Leadership, ListEvent, Sign},
    system::{self, Process},
};

/// Longest rest of a thread that has given a cue. The fault hits it there, or a little later.
const CUE_REST_MAX: Duration = Duration::from_micros(500);

/// What a member with `--self-heal` logs before it founds a cluster.
pub const UNREACHED: &str = "healing: all initial members are empty";
/// A thread rests for so long after that line, if a fault waits for it.
const UNREACHED_REST: Duration = Duration::from_secs(1);

/// All processes of a run write to it. Clones share it.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<Pages>>);

#[derive(Default)]
pub struct Pages {
    pub history: History,
    pub audit: Audit,
    pub lines: Vec<Line>,
    /// How often something happened that a run should contain.
    pub counts: BTreeMap<String, u64>,
    /// The member that runs in each process.
    pub members: BTreeMap<Process, usize>,
    /// Processes that may belong to a second cluster: clones, members of an earlier cluster, and wiped members whose flags
    /// name only themselves. Their terms and entries are left out of the history, and they must not serve clients.
    pub outsiders: BTreeSet<Process>,
    /// The members that have lost files. No other one may heal.
    pub damaged: BTreeSet<usize>,
    /// Faults that wait for a line with this text.
    cues: Vec<(String, Sender<usize>)>,
}

/// A line of a member's log, or an event of the simulation.
pub struct Line {
    pub at: Duration,
    /// `None` for an event.
    pub member: Option<usize>,
    pub text: String,
}

impl Journal {
    /// A journal that gets the logs and panics of this program. Call it once.
    pub fn install() -> Result<Journal, String> {
        let journal = Journal::default();
        let subscriber = tracing_subscriber::registry().with(journal.clone());
        tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
        let pages = journal.clone();
        let default = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            // The simulator itself may panic while it has the lock.
            let members = pages.0.try_lock().map(|pages| pages.members.clone());
            match members.unwrap_or_default().get(&Process::current()) {
                Some(member) => {
                    pages.trouble("liveness: a member panics", format!("n{member} {panic}"))
                }
                None => system::outside(|| {
                    default(panic);
                    std::process::abort()
                }),
            }
        }));
        Ok(journal)
    }

    /// Do not wait for anything while you have the result.
    pub fn open(&self) -> MutexGuard<'_, Pages> {
        self.0.lock()
    }

    /// Records an event for the report.
    pub fn tell(&self, text: String) {
        self.open().tell(system::now(), text);
    }

    /// Records something that must not happen.
    pub fn trouble(&self, rule: &'static str, text: String) {
        self.open()
            .history
            .troubles
            .push((system::now(), rule, text));
    }

    /// Returns a channel that gets the next member that logs this text.
    pub fn cue(&self, text: &str) -> Receiver<usize> {
        let (sender, receiver) = channel();
        self.open().cues.push((text.into(), sender));
        receiver
    }
}

impl Pages {
    pub fn count(&mut self, what: &str) {
        *self.counts.entry(what.into()).or_default() += 1;
    }

    pub fn sign(&mut self, member: usize, sign: Sign) {
        self.history.signs.push((system::now(), member, sign));
    }

    /// Records the steps of a healing.
    fn note_sign(&mut self, at: Duration, member: usize, text: &str) {
        let cluster = || text.rsplit('=').next().unwrap_or_default().to_owned();
        let sign = if text.starts_with(UNREACHED) {
            Sign::Founds(cluster())
        } else if let Some(role) = text.strip_prefix("healing: joining as a ") {
            let cluster = cluster();
            let is_learner = role.starts_with("learner");
            Sign::Joins {
                cluster,
                is_learner,
            }
        } else if text.starts_with("healing: moved the old files aside") {
            let is_damaged = self.history.settings.mistakes && self.damaged.remove(&member);
            self.count("directories put aside");
            Sign::PutsAside { is_damaged }
        } else if text.starts_with("disk: remove") && text.contains("damaged-") {
            Sign::Deletes(text.into())
        } else if text.starts_with("ready to serve client requests") {
            Sign::Serves
        } else {
            return;
        };
        self.history.signs.push((at, member, sign));
    }

    fn tell(&mut self, at: Duration, text: String) {
        let member = None;
        self.lines.push(Line { at, member, text });
    }

    /// Records what a member logs. Returns the faults that have waited for it, with their cues.
    fn logged(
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
            // A string takes all text.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                "local_member_id" => Ok(()),
                name => write!(text, " {name}={value:?}"),
            };
        });
        if *level == Level::DEBUG {
            // The server itself logs no pre-vote.
            if text.contains("became pre-candidate") {
                self.history.unrest.push((at, member));
            }
            return Vec::new();
        }
        let cued = self.cues.extract_if(.., |(cue, _)| text.contains(&**cue));
        let cued = cued.collect();
        if is_outsider {
            let member = Some(member);
            let text = format!("{level} {text}");
            self.lines
                .extend((target != "disk").then_some(Line { at, member, text }));
            return cued;
        }
        self.note_sign(at, member, &text);
        if self.history.settings.members_file
            && let Some(event) = ListEvent::parse(&text)
        {
            self.history.list_events.push((at, member, event));
            if let ListEvent::Decides(_) = event {
                self.count("changes of members");
            }
        }
        if target == "disk" {
            return cued;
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
                    self.tell(at, format!("n{member} leads in term {term}"));
                }
                [_, "became", ..] => self.history.unrest.push((at, member)),
                [_, id, "elected", "leader", leader, ..] if id != leader => {
                    self.history.followers.push(leadership)
                }
                _ => {}
            }
        } else if text.starts_with("cluster version is updated") && !text.ends_with("\"3.0\"") {
            self.history.formed.get_or_insert(at);
        } else if text.ends_with("cause=\"a slow snapshot\"") {
            self.history.snapshot_transfers.push((at, member));
        } else if text.starts_with("sending database snapshot") {
            self.history.snapshots += 1;
        } else if text.starts_with("receiving database snapshot") {
            self.history.receivers.push((at, member));
        } else if text.starts_with("sending entries from the WAL") {
            self.count("catch-ups from the WAL");
            self.tell(at, format!("n{member} sends entries from its WAL"));
        } else if text.starts_with("resuming database snapshot") {
            self.count("resumed snapshots");
        } else if text.contains("sending buffer is full") && text.contains("streamMsgAppV2") {
            let rule = "links: the queue of an append stream overflows";
            self.history
                .troubles
                .push((at, rule, format!("n{member} {text}")));
        } else if text.starts_with("applied snapshot") {
            self.count("snapshot installs");
            self.tell(at, format!("n{member} has installed a snapshot"));
        } else if text.starts_with("healing: the data equals") {
            self.count("healings");
            self.tell(at, format!("n{member} has healed"));
        } else if text.starts_with("this member's data is damaged")
            && !self.damaged.contains(&member)
            && !self.history.settings.mistakes
        {
            let trouble = (
                at,
                "healing: a sound member heals",
                format!("n{member} {text}"),
            );
            self.history.troubles.push(trouble);
        }
        let member = Some(member);
        let text = format!("{level} {text}");
        self.lines.push(Line { at, member, text });
        cued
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
        let Some(member) = self.open().members.get(&Process::current()).copied() else {
            return;
        };
        let at = system::now();
        for (cue, fault) in system::outside(|| self.open().logged(at, member, event)) {
            fault.send(member);
            thread::sleep(match &*cue {
                UNREACHED => UNREACHED_REST,
                _ => CUE_REST_MAX.mul_f64(rand::random()),
            });
        }
    }
}

/// Reads the event of raft-node's apply loop.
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
