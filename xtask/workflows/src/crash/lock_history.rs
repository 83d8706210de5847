//! Uses the store's history to verify that a lock had only one holder at a time.
//!
//! The holder is the client with the oldest key under the lock's prefix, so the history shows the holder at each
//! revision. It must match the responses that clients received, and every counter value that they wrote.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvstore::pb::mvccpb::Event;

use crate::watch_stream::is_delete;

pub const LOCK: &str = "locks/counter";
/// Minimum number of lock holders in a run.
const MIN_HOLDERS: usize = 50;
pub const COUNTER: &str = "counter";

/// A value of the counter: the number, and the key of the lock it was written under.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Count {
    pub number: u64,
    pub key: Bytes,
}

impl Count {
    /// Encodes the value for storage.
    pub fn encode(&self) -> Bytes {
        [self.number.to_string().as_bytes(), b" ", &self.key]
            .concat()
            .into()
    }

    /// Decodes a stored value.
    pub fn decode(value: &[u8]) -> Option<Count> {
        let (number, key) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Count {
            number: number.parse().ok()?,
            key: key.to_string().into(),
        })
    }
}

/// The responses that the lock's clients received.
#[derive(Clone, Debug, Default)]
pub struct LockResponses {
    /// Revision and key of each acquired lock.
    pub acquisitions: Vec<(i64, Bytes)>,
    /// Revision and value of each acknowledged increment.
    pub increments: Vec<(i64, Count)>,
    /// Number of locks that were released by the expiry of an abandoned lease.
    pub expirations: usize,
    /// Number of locks that `node-client` acquired.
    pub node_client_acquisitions: usize,
}

impl LockResponses {
    /// Prints the number of holders. Fails if there were too few to prove anything.
    pub fn check(&self) -> Result<()> {
        let acquisitions = self.acquisitions.len();
        let increments = self.increments.len();
        let expirations = self.expirations;
        println!(
            "a lock had {acquisitions} holders in turn, who counted to {increments}; {expirations} abandoned their lease, {} used node-client",
            self.node_client_acquisitions
        );
        if acquisitions < MIN_HOLDERS || expirations == 0 || self.node_client_acquisitions == 0 {
            bail!("less than {MIN_HOLDERS} holders, no abandoned lease, or none with node-client");
        }
        Ok(())
    }
}

/// The state of lock and counter during the replay of the history.
#[derive(Debug, Default)]
struct History {
    /// The keys under the lock's prefix, by create revision.
    waiters: BTreeMap<i64, Bytes>,
    /// The holders, by the revision at which they acquired the lock.
    holders: BTreeMap<i64, Option<Bytes>>,
    increments: BTreeMap<i64, Count>,
    /// All revisions of the lock and the counter.
    revisions: Vec<i64>,
}

/// Verifies the history against the responses that clients received. Returns the revisions of the lock and the counter.
pub fn verify(events: &[Event], responses: &LockResponses) -> Result<Vec<i64>> {
    let mut history = History::default();
    events.iter().try_for_each(|event| history.add(event))?;
    history.check_responses(responses)?;
    Ok(history.revisions)
}

impl History {
    /// Records an event. Fails if a counter value is out of order or was not written by the holder.
    fn add(&mut self, event: &Event) -> Result<()> {
        let kv = event.kv.clone().unwrap_or_default();
        let revision = kv.mod_revision;
        if kv.key == COUNTER {
            let count = Count::decode(&kv.value).context("the counter has no number")?;
            let last = self.increments.values().next_back();
            let next = last.map_or(1, |last| last.number + 1);
            ensure!(
                count.number == next,
                "revision {revision} has {count:?} instead of {next}"
            );
            self.check_holder(revision, &count.key)?;
            self.increments.insert(revision, count);
        } else if kv.key.starts_with(LOCK.as_bytes()) {
            if is_delete(event) {
                self.waiters.retain(|_, key| *key != kv.key);
            } else {
                self.waiters.insert(kv.create_revision, kv.key);
            }
            let holder = self.waiters.values().next().cloned();
            self.holders.insert(revision, holder);
        } else {
            return Ok(());
        }
        self.revisions.push(revision);
        Ok(())
    }

    fn check_holder(&self, revision: i64, key: &Bytes) -> Result<()> {
        let holder = self.holders.range(..=revision).next_back();
        match holder.and_then(|(_, holder)| holder.as_ref()) {
            Some(holder) if holder == key => Ok(()),
            holder => {
                bail!("{key:?} has the lock at revision {revision}, but its holder is {holder:?}")
            }
        }
    }

    fn check_responses(&self, responses: &LockResponses) -> Result<()> {
        for (revision, key) in &responses.acquisitions {
            self.check_holder(*revision, key)?;
        }
        for (revision, count) in &responses.increments {
            if self.increments.get(revision) != Some(count) {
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

    fn enqueue(revision: i64, id: &str) -> Event {
        event(revision, lock_key(id), Some(Bytes::new()))
    }

    fn release(revision: i64, id: &str) -> Event {
        event(revision, lock_key(id), None)
    }

    fn increment(revision: i64, number: u64, id: &str) -> Event {
        let key = lock_key(id);
        let value = Count { number, key }.encode();
        event(revision, COUNTER.into(), Some(value))
    }

    fn replay(events: &[Event]) -> Result<History> {
        let mut history = History::default();
        events.iter().try_for_each(|event| history.add(event))?;
        Ok(history)
    }

    #[test]
    fn only_the_lock_holder_may_increment_the_counter_and_only_by_one() {
        let initial_events = [enqueue(2, "a"), enqueue(3, "b"), increment(5, 1, "a")];
        let replay_with = |events: &[Event]| replay(&[&initial_events, events].concat()).map(drop);
        replay_with(&[release(6, "a"), increment(7, 2, "b")]).unwrap();
        for (invalid_events, expected_error) in [
            (vec![increment(6, 2, "b")], "its holder is"),
            (vec![release(6, "a"), increment(7, 2, "a")], "its holder is"),
            (vec![increment(6, 1, "a")], "instead of 2"),
            (vec![increment(6, 3, "a")], "instead of 2"),
        ] {
            let error = format!("{:#}", replay_with(&invalid_events).unwrap_err());
            assert!(error.contains(expected_error), "{error}");
        }
    }

    #[test]
    fn client_responses_must_match_the_history() {
        let history = replay(&[
            enqueue(2, "a"),
            enqueue(4, "b"),
            increment(5, 1, "a"),
            release(8, "a"),
        ]);
        let history = history.unwrap();
        assert_eq!(history.revisions, [2, 4, 5, 8]);
        let acquired_at = |revision, id| LockResponses {
            acquisitions: vec![(revision, lock_key(id))],
            ..Default::default()
        };
        for (responses, is_consistent) in [
            (acquired_at(3, "a"), true),
            (acquired_at(9, "b"), true),
            (acquired_at(7, "b"), false),
            (acquired_at(8, "a"), false),
            (acquired_at(1, "a"), false),
        ] {
            assert_eq!(
                history.check_responses(&responses).is_ok(),
                is_consistent,
                "{responses:?}"
            );
        }
        let incremented_at = |revision, number| LockResponses {
            increments: vec![(
                revision,
                Count {
                    number,
                    key: lock_key("a"),
                },
            )],
            ..Default::default()
        };
        assert!(history.check_responses(&incremented_at(5, 1)).is_ok());
        assert!(
            history.check_responses(&incremented_at(5, 2)).is_err()
                && history.check_responses(&incremented_at(6, 1)).is_err()
        );
    }
}
