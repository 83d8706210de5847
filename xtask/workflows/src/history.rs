//! Records the requests of a workload, and checks that the store's history matches them.
//!
//! Every attempt writes unique values to keys that no other worker writes. If an attempt gets no response, its keys are
//! never written again. The store's history therefore shows whether an attempt took effect. An acknowledged attempt
//! must appear in full, at its revision. Any other attempt must appear in full or not at all. Together the attempts
//! must account for every revision exactly once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use kvstore::pb::{etcdserverpb::RangeRequest, mvccpb::Event};
use testkit::request;

use crate::{
    client::Client,
    watch_stream::{WatchStream, is_delete},
};

/// A change to a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A put: the key and its value.
    Put(Bytes, Bytes),
    /// A delete: the key, and the revision at which it was last put.
    Delete(Bytes, i64),
}

/// One request.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Its changes: one for a put or delete, several for a transaction.
    pub changes: Vec<Change>,
    /// The revision in the response, or `None` if the request failed or got no response.
    pub acknowledged_revision: Option<i64>,
}

/// A key that is always put with the same value, is retried until acknowledged, and is never deleted.
#[derive(Clone, Debug)]
pub struct RepeatedKey {
    /// The key.
    pub key: String,
    /// The value of every put.
    pub value: String,
    /// Number of attempts. Each may have taken effect.
    pub attempts: usize,
    /// The acknowledged revisions.
    pub acknowledged_revisions: Vec<i64>,
}

impl RepeatedKey {
    /// Creates a key with no attempts yet.
    pub fn new(key: String, value: String) -> RepeatedKey {
        RepeatedKey {
            key,
            value,
            attempts: 0,
            acknowledged_revisions: Vec::new(),
        }
    }
}

/// The counts from a successful history check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifySummary {
    /// Number of acknowledged attempts; all were found.
    pub acknowledged: usize,
    /// Number of unacknowledged attempts that took effect.
    pub took_effect: usize,
    /// Number of unacknowledged attempts without effect.
    pub absent: usize,
    /// Number of revisions of repeated keys.
    pub repeated: usize,
}

/// The client that wrote each revision.
#[derive(Default)]
struct RevisionWriters(BTreeMap<i64, String>);

impl RevisionWriters {
    /// Records that `writer` wrote `revision`. Fails if the revision already has a writer.
    fn record(&mut self, revision: i64, writer: &str) -> Result<()> {
        match self.0.insert(revision, writer.into()) {
            None => Ok(()),
            Some(other) => bail!("both {other} and {writer} made revision {revision}"),
        }
    }

    /// Checks that every revision from 2 to `last` has a writer. Revision 1 is the empty store.
    fn check_contiguous(&self, last: i64) -> Result<()> {
        let gap = (2..=last).find(|revision| !self.0.contains_key(revision));
        match (gap, self.0.range(last + 1..).next()) {
            (Some(gap), _) => bail!("no client made revision {gap} of {last}"),
            (None, Some((revision, writer))) => {
                bail!("{writer} made revision {revision}, beyond {last}")
            }
            (None, None) => Ok(()),
        }
    }
}

/// Reads a member's events from revision `first` to `last`.
pub async fn read_events(client: &Client, first: i64, last: i64) -> Result<Vec<Event>> {
    let mut stream = WatchStream::open(client);
    stream.create(request::watch("", "\0", first)).await?;
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| revision(event) < last) {
        events.extend(stream.next().await?.events);
    }
    Ok(events)
}

/// The revision of an event.
pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Checks that a read at a past revision returns the keys implied by the member's history. `events` start at revision
/// `first`.
pub async fn check_state_matches_history(
    client: &Client,
    events: &[Event],
    first: i64,
    target_revision: i64,
) -> Result<()> {
    let mut expected = read_state(client, first - 1).await?;
    for event in events
        .iter()
        .filter(|event| revision(event) <= target_revision)
    {
        let kv = event.kv.clone().unwrap_or_default();
        if is_delete(event) {
            expected.remove(&kv.key);
        } else {
            expected.insert(kv.key, kv.value);
        }
    }
    ensure!(
        read_state(client, target_revision).await? == expected,
        "{}: the keys at revision {target_revision} are not those of its history",
        client.endpoint
    );
    Ok(())
}

/// All keys and values of a member at a revision.
async fn read_state(client: &Client, revision: i64) -> Result<BTreeMap<Bytes, Bytes>> {
    let request = RangeRequest {
        revision,
        serializable: true,
        ..request::all_keys()
    };
    let kvs = client.call(request).await?.kvs;
    Ok(kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

/// Checks every attempt and every repeated key against the history. `others` are the revisions written by other
/// clients. The error names the first attempt or revision that does not match.
pub fn verify(
    events: &[Event],
    attempts: &[Attempt],
    repeated: &[RepeatedKey],
    others: &[i64],
) -> Result<VerifySummary> {
    // The values of each key by revision; `None` is a deletion.
    let mut keys: BTreeMap<&[u8], BTreeMap<i64, Option<&[u8]>>> = BTreeMap::new();
    for event in events {
        if let Some(kv) = &event.kv {
            let value = (!is_delete(event)).then_some(&*kv.value);
            keys.entry(&kv.key)
                .or_default()
                .insert(kv.mod_revision, value);
        }
    }
    let empty_history = BTreeMap::new();
    let key_history = |key: &[u8]| keys.get(key).unwrap_or(&empty_history);
    let effect_revision = |change: &Change| match change {
        Change::Put(key, put_value) => {
            let mut values = key_history(key).iter();
            values
                .find(|(_, value)| **value == Some(&**put_value))
                .map(|(revision, _)| *revision)
        }
        // The key is not put again before the deletion is acknowledged.
        Change::Delete(key, put_revision) => key_history(key)
            .range(put_revision + 1..)
            .next()
            .map(|(revision, _)| *revision),
    };
    let mut summary = VerifySummary::default();
    let mut writers = RevisionWriters::default();
    for attempt in attempts {
        let effects: BTreeSet<Option<i64>> = attempt.changes.iter().map(effect_revision).collect();
        match (effects.first(), attempt.acknowledged_revision) {
            (Some(Some(revision)), acknowledged)
                if effects.len() == 1
                    && acknowledged.is_none_or(|acknowledged| acknowledged == *revision) =>
            {
                writers.record(*revision, &format!("{:?}", attempt.changes[0]))?;
                summary.acknowledged += usize::from(acknowledged.is_some());
                summary.took_effect += usize::from(acknowledged.is_none());
            }
            (Some(None), None) if effects.len() == 1 => summary.absent += 1,
            _ => bail!("{attempt:?} took effect at {effects:?}"),
        }
    }
    for repeated_key in repeated {
        let history = key_history(repeated_key.key.as_bytes());
        check_repeated_key(repeated_key, history)?;
        for revision in history.keys() {
            writers.record(*revision, &repeated_key.key)?;
        }
        summary.repeated += history.len();
    }
    for other_revision in others {
        writers.record(*other_revision, "another client")?;
    }
    writers.check_contiguous(events.last().map_or(1, revision))?;
    Ok(summary)
}

/// Checks the history of a key that was put repeatedly with the same value: every revision must hold that value, there
/// must be no more revisions than put attempts, and every acknowledged revision must be present.
fn check_repeated_key(
    repeated_key: &RepeatedKey,
    history: &BTreeMap<i64, Option<&[u8]>>,
) -> Result<()> {
    let key = &repeated_key.key;
    let puts = history.len();
    let attempts = repeated_key.attempts;
    if let Some((revision, _)) = history
        .iter()
        .find(|(_, value)| **value != Some(repeated_key.value.as_bytes()))
    {
        bail!("{key} has another value at revision {revision}");
    }
    if puts > attempts {
        bail!("{key} was put {puts} times, but tried {attempts} times");
    }
    match repeated_key
        .acknowledged_revisions
        .iter()
        .find(|revision| !history.contains_key(revision))
    {
        Some(lost) => bail!("{key} was acknowledged at revision {lost}, which is not its own"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use kvstore::pb::mvccpb::{KeyValue, event::EventType};

    use super::*;

    /// An event at a revision. Without a value it is a deletion.
    fn event(mod_revision: i64, key: &'static str, value: Option<&'static str>) -> Event {
        let kind = if value.is_some() {
            EventType::Put
        } else {
            EventType::Delete
        };
        let value = value.unwrap_or_default().into();
        let kv = KeyValue {
            key: key.into(),
            value,
            mod_revision,
            ..Default::default()
        };
        Event {
            r#type: kind as i32,
            kv: Some(kv),
            ..Default::default()
        }
    }

    fn put(key: &'static str, value: &'static str) -> Change {
        Change::Put(key.into(), value.into())
    }

    #[test]
    fn attempted_writes_must_match_the_history_and_their_acknowledged_revisions() {
        let events = [
            event(2, "a", Some("1")),
            event(3, "a", None),
            event(3, "b", Some("2")),
            event(4, "a", Some("3")),
        ];
        let check = |attempts: &[(&[Change], Option<i64>)]| {
            let attempts = attempts.iter().map(|(changes, acknowledged)| Attempt {
                changes: changes.to_vec(),
                acknowledged_revision: *acknowledged,
            });
            verify(&events, &attempts.collect::<Vec<_>>(), &[], &[])
        };
        let first = [put("a", "1")];
        let last = [put("a", "3")];
        let txn = [Change::Delete("a".into(), 2), put("b", "2")];
        let never_applied = [put("c", "4")];
        let summary = check(&[
            (&first, Some(2)),
            (&txn, None),
            (&last, Some(4)),
            (&never_applied, None),
        ]);
        let expected = VerifySummary {
            acknowledged: 2,
            took_effect: 1,
            absent: 1,
            repeated: 0,
        };
        assert_eq!(summary.unwrap(), expected);

        let half_applied = [Change::Delete("a".into(), 2), put("b", "other")];
        for (invalid_attempts, expected_error) in [
            (&[(&first[..], Some(3))][..], "took effect at"),
            (&[(&never_applied, Some(5))], "took effect at"),
            (&[(&half_applied, None)], "took effect at"),
            (
                &[(&first, Some(2)), (&last, Some(4))],
                "no client made revision 3",
            ),
            (&[(&first, Some(2)), (&first, None)], "made revision 2"),
        ] {
            let error = format!("{:#}", check(invalid_attempts).unwrap_err());
            assert!(error.contains(expected_error), "{error}");
        }
    }

    #[test]
    fn two_writes_that_claim_the_same_revision_are_rejected() {
        let mut writers = RevisionWriters::default();
        writers.record(2, "a").unwrap();
        writers.record(3, "b").unwrap();
        let error = format!("{:#}", writers.record(3, "c").unwrap_err());
        assert_eq!(error, "both b and c made revision 3");
    }

    #[test]
    fn missing_revisions_and_revisions_past_the_last_are_rejected() {
        let mut writers = RevisionWriters::default();
        writers.record(2, "a").unwrap();
        writers.record(4, "b").unwrap();
        assert_eq!(
            writers.check_contiguous(2).unwrap_err().to_string(),
            "b made revision 4, beyond 2"
        );
        assert_eq!(
            writers.check_contiguous(4).unwrap_err().to_string(),
            "no client made revision 3 of 4"
        );
        writers.record(3, "c").unwrap();
        writers.check_contiguous(4).unwrap();
    }

    #[test]
    fn the_history_of_a_repeatedly_put_key_must_match_its_puts() {
        let mut repeated_key = RepeatedKey::new("k".into(), "v".into());
        repeated_key.attempts = 2;
        repeated_key.acknowledged_revisions = vec![7];
        let history = |puts: &[(i64, &'static str)]| {
            puts.iter()
                .map(|(revision, value)| (*revision, Some(value.as_bytes())))
                .collect()
        };
        check_repeated_key(&repeated_key, &history(&[(7, "v")])).unwrap();
        check_repeated_key(&repeated_key, &history(&[(7, "v"), (4, "v")])).unwrap();
        for (invalid_history, expected_error) in [
            (history(&[(7, "v"), (4, "w")]), "another value"),
            (history(&[(7, "v"), (4, "v"), (3, "v")]), "tried 2 times"),
            (history(&[(6, "v")]), "not its own"),
        ] {
            let error = format!(
                "{:#}",
                check_repeated_key(&repeated_key, &invalid_history).unwrap_err()
            );
            assert!(error.contains(expected_error), "{error}");
        }
    }
}
