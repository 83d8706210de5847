//! Checks in the history of the store that a lock had one holder at a time.
//!
//! The holder is the client with the oldest key below the lock's name, so the history shows the holder at each
//! revision. It must match the answers that clients got, and every number they wrote.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvstore::pb::mvccpb::Event;

use crate::watching::is_delete;

pub const LOCK: &str = "locks/counter";
/// Smallest number of holders in a run.
const HOLDERS_MIN: usize = 50;
pub const COUNTER: &str = "counter";

/// A value of the counter: the number, and the key of the lock it was written under.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Count {
    pub number: u64,
    pub key: Bytes,
}

impl Count {
    /// The value that is stored.
    pub fn written(&self) -> Bytes {
        [self.number.to_string().as_bytes(), b" ", &self.key]
            .concat()
            .into()
    }

    /// Reads a stored value.
    pub fn read(value: &[u8]) -> Option<Count> {
        let (number, key) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Count {
            number: number.parse().ok()?,
            key: key.to_string().into(),
        })
    }
}

/// The answers that clients got.
#[derive(Clone, Debug, Default)]
pub struct LockAnswers {
    /// Revision and key of each acquired lock.
    pub locked: Vec<(i64, Bytes)>,
    /// Revision and value of each acknowledged number.
    pub counted: Vec<(i64, Count)>,
    /// Number of locks that ended with their abandoned lease.
    pub outlived: usize,
    /// Number of locks that `node-client` took.
    pub by_product: usize,
}

impl LockAnswers {
    /// Prints the number of holders. Too few are an error, because they prove nothing.
    pub fn check(&self) -> Result<()> {
        let locked = self.locked.len();
        let counted = self.counted.len();
        let outlived = self.outlived;
        println!(
            "a lock had {locked} holders in turn, who counted to {counted}; {outlived} abandoned their lease, {} used node-client",
            self.by_product
        );
        if locked < HOLDERS_MIN || outlived == 0 || self.by_product == 0 {
            bail!("less than {HOLDERS_MIN} holders, no abandoned lease, or none with node-client");
        }
        Ok(())
    }
}

/// The state of lock and counter during the replay of the history.
#[derive(Debug, Default)]
struct History {
    /// Keys below the lock's name by the revision that created them.
    waiting: BTreeMap<i64, Bytes>,
    /// The holders, by the revision at which they got the lock.
    holders: BTreeMap<i64, Option<Bytes>>,
    counted: BTreeMap<i64, Count>,
    /// All revisions of the lock and the counter.
    revisions: Vec<i64>,
}

/// Compares the history with the answers that clients got. Returns the revisions of the lock and the counter.
pub fn verify(events: &[Event], answers: &LockAnswers) -> Result<Vec<i64>> {
    let mut history = History::default();
    events.iter().try_for_each(|event| history.add(event))?;
    history.agrees(answers)?;
    Ok(history.revisions)
}

impl History {
    /// Records an event. It is an error if a number is out of order or not written by the holder.
    fn add(&mut self, event: &Event) -> Result<()> {
        let kv = event.kv.clone().unwrap_or_default();
        let revision = kv.mod_revision;
        if kv.key == COUNTER {
            let count = Count::read(&kv.value).context("the counter has no number")?;
            let last = self.counted.values().next_back();
            let next = last.map_or(1, |last| last.number + 1);
            ensure!(
                count.number == next,
                "revision {revision} has {count:?} instead of {next}"
            );
            self.is_holder(revision, &count.key)?;
            self.counted.insert(revision, count);
        } else if kv.key.starts_with(LOCK.as_bytes()) {
            if is_delete(event) {
                self.waiting.retain(|_, key| *key != kv.key);
            } else {
                self.waiting.insert(kv.create_revision, kv.key);
            }
            let holder = self.waiting.values().next().cloned();
            self.holders.insert(revision, holder);
        } else {
            return Ok(());
        }
        self.revisions.push(revision);
        Ok(())
    }

    fn is_holder(&self, revision: i64, key: &Bytes) -> Result<()> {
        let holder = self.holders.range(..=revision).next_back();
        match holder.and_then(|(_, holder)| holder.as_ref()) {
            Some(holder) if holder == key => Ok(()),
            holder => {
                bail!("{key:?} has the lock at revision {revision}, but its holder is {holder:?}")
            }
        }
    }

    fn agrees(&self, answers: &LockAnswers) -> Result<()> {
        for (revision, key) in &answers.locked {
            self.is_holder(*revision, key)?;
        }
        for (revision, count) in &answers.counted {
            if self.counted.get(revision) != Some(count) {
                bail!("{count:?} is not at revision {revision}");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvstore::pb::mvccpb::{KeyValue, event::EventType};

    use super::*;

    fn lock_key(id: &str) -> Bytes {
        format!("{LOCK}/{id}").into()
    }

    fn event(revision: i64, key: Bytes, value: Option<Bytes>) -> Event {
        let kind = match value {
            Some(_) => EventType::Put,
            None => EventType::Delete,
        };
        Event {
            r#type: kind as i32,
            kv: Some(KeyValue {
                key,
                value: value.unwrap_or_default(),
                create_revision: revision,
                mod_revision: revision,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn queue(revision: i64, id: &str) -> Event {
        event(revision, lock_key(id), Some(Bytes::new()))
    }

    fn leave(revision: i64, id: &str) -> Event {
        event(revision, lock_key(id), None)
    }

    fn count(revision: i64, number: u64, id: &str) -> Event {
        let key = lock_key(id);
        let value = Count { number, key }.written();
        event(revision, COUNTER.into(), Some(value))
    }

    fn history(events: &[Event]) -> Result<History> {
        let mut history = History::default();
        events.iter().try_for_each(|event| history.add(event))?;
        Ok(history)
    }

    #[test]
    fn only_the_holder_counts_and_one_by_one() {
        let begin = [queue(2, "a"), queue(3, "b"), count(5, 1, "a")];
        let after = |events: &[Event]| history(&[&begin, events].concat()).map(drop);
        after(&[leave(6, "a"), count(7, 2, "b")]).unwrap();
        for (wrong, why) in [
            (vec![count(6, 2, "b")], "its holder is"),
            (vec![leave(6, "a"), count(7, 2, "a")], "its holder is"),
            (vec![count(6, 1, "a")], "instead of 2"),
            (vec![count(6, 3, "a")], "instead of 2"),
        ] {
            let error = format!("{:#}", after(&wrong).unwrap_err());
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn what_clients_were_told_is_in_the_history() {
        let history = history(&[
            queue(2, "a"),
            queue(4, "b"),
            count(5, 1, "a"),
            leave(8, "a"),
        ]);
        let history = history.unwrap();
        assert_eq!(history.revisions, [2, 4, 5, 8]);
        let locked = |revision, id| LockAnswers {
            locked: vec![(revision, lock_key(id))],
            ..Default::default()
        };
        for (answers, agrees) in [
            (locked(3, "a"), true),
            (locked(9, "b"), true),
            (locked(7, "b"), false),
            (locked(8, "a"), false),
            (locked(1, "a"), false),
        ] {
            assert_eq!(history.agrees(&answers).is_ok(), agrees, "{answers:?}");
        }
        let counted = |revision, number| LockAnswers {
            counted: vec![(
                revision,
                Count {
                    number,
                    key: lock_key("a"),
                },
            )],
            ..Default::default()
        };
        assert!(history.agrees(&counted(5, 1)).is_ok());
        assert!(history.agrees(&counted(5, 2)).is_err() && history.agrees(&counted(6, 1)).is_err());
    }
}
