//! The requests of a load, and the check that the history of the store matches them.
//!
//! Every attempt writes unique values to keys that no other worker writes. If an attempt has no answer, its keys are
//! never written again. The history of the store therefore shows whether an attempt took effect. An acknowledged
//! attempt must be there, complete and at its revision. Any other attempt must be there completely or not at all.
//! Together the attempts must explain every revision exactly once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use kvstore::pb::{etcdserverpb::RangeRequest, mvccpb::Event};
use testkit::request;

use crate::{
    client::Client,
    watching::{Watching, is_delete},
};

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Put this value.
    Put(Bytes, Bytes),
    /// Delete this key, last put at this revision.
    Delete(Bytes, i64),
}

/// One request.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Its changes: one for a put or delete, several for a transaction.
    pub changes: Vec<Change>,
    /// The revision in the answer; `None` if there was an error or no answer.
    pub acknowledged: Option<i64>,
}

/// A key that is always put with the same value, is retried until acknowledged, and is never deleted.
#[derive(Clone, Debug)]
pub struct Repeated {
    /// The key.
    pub key: String,
    /// The value of every put.
    pub value: String,
    /// Number of attempts. Each may have taken effect.
    pub tries: usize,
    /// The acknowledged revisions.
    pub acknowledged: Vec<i64>,
}

impl Repeated {
    /// A key without attempts.
    pub fn new(key: String, value: String) -> Repeated {
        Repeated {
            key,
            value,
            tries: 0,
            acknowledged: Vec::new(),
        }
    }
}

/// What the check has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Number of acknowledged attempts; all were found.
    pub acknowledged: usize,
    /// Number of unacknowledged attempts that took effect.
    pub took_effect: usize,
    /// Number of unacknowledged attempts without effect.
    pub absent: usize,
    /// Number of revisions of repeated keys.
    pub repeated: usize,
}

/// The client that made each revision.
#[derive(Default)]
struct Explained(BTreeMap<i64, String>);

impl Explained {
    /// Records that `who` made revision `at`. Two clients for one revision are an error.
    fn by(&mut self, at: i64, who: &str) -> Result<()> {
        match self.0.insert(at, who.into()) {
            None => Ok(()),
            Some(other) => bail!("both {other} and {who} made revision {at}"),
        }
    }

    /// Checks that every revision from 2 to `last` has a client. Revision 1 is the empty store.
    fn dense(&self, last: i64) -> Result<()> {
        let gap = (2..=last).find(|at| !self.0.contains_key(at));
        match (gap, self.0.range(last + 1..).next()) {
            (Some(gap), _) => bail!("no client made revision {gap} of {last}"),
            (None, Some((at, who))) => bail!("{who} made revision {at}, beyond {last}"),
            (None, None) => Ok(()),
        }
    }
}

/// The events of a member from revision `first` to `last`.
pub async fn read(client: &Client, first: i64, last: i64) -> Result<Vec<Event>> {
    let mut stream = Watching::open(client);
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

/// Checks that a member returns for a past revision the keys that its history gives. `events` begin at revision `first`.
pub async fn same_state(client: &Client, events: &[Event], first: i64, at: i64) -> Result<()> {
    let mut expected = state(client, first - 1).await?;
    for event in events.iter().filter(|event| revision(event) <= at) {
        let kv = event.kv.clone().unwrap_or_default();
        if is_delete(event) {
            expected.remove(&kv.key);
        } else {
            expected.insert(kv.key, kv.value);
        }
    }
    ensure!(
        state(client, at).await? == expected,
        "{}: the keys at revision {at} are not those of its history",
        client.endpoint
    );
    Ok(())
}

/// All keys and values of a member at a revision.
async fn state(client: &Client, revision: i64) -> Result<BTreeMap<Bytes, Bytes>> {
    let request = RangeRequest {
        revision,
        serializable: true,
        ..request::all_keys()
    };
    let kvs = client.call(request).await?.kvs;
    Ok(kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

/// Compares every attempt and every repeated key with the history. `others` are the revisions of other clients. The
/// error is the first attempt or revision that does not fit.
pub fn verify(
    events: &[Event],
    attempts: &[Attempt],
    repeated: &[Repeated],
    others: &[i64],
) -> Result<Verified> {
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
    let nothing = BTreeMap::new();
    let of = |key: &[u8]| keys.get(key).unwrap_or(&nothing);
    let effect = |change: &Change| match change {
        Change::Put(key, put) => {
            let mut values = of(key).iter();
            values
                .find(|(_, value)| **value == Some(&**put))
                .map(|(at, _)| *at)
        }
        // The key is not put again before the deletion is acknowledged.
        Change::Delete(key, put_at) => of(key).range(put_at + 1..).next().map(|(at, _)| *at),
    };
    let mut found = Verified::default();
    let mut explained = Explained::default();
    for attempt in attempts {
        let effects: BTreeSet<Option<i64>> = attempt.changes.iter().map(effect).collect();
        match (effects.first(), attempt.acknowledged) {
            (Some(Some(at)), told) if effects.len() == 1 && told.is_none_or(|told| told == *at) => {
                explained.by(*at, &format!("{:?}", attempt.changes[0]))?;
                found.acknowledged += usize::from(told.is_some());
                found.took_effect += usize::from(told.is_none());
            }
            (Some(None), None) if effects.len() == 1 => found.absent += 1,
            _ => bail!("{attempt:?} took effect at {effects:?}"),
        }
    }
    for one in repeated {
        let history = of(one.key.as_bytes());
        expect_history(one, history)?;
        for at in history.keys() {
            explained.by(*at, &one.key)?;
        }
        found.repeated += history.len();
    }
    for at in others {
        explained.by(*at, "another client")?;
    }
    explained.dense(events.last().map_or(1, revision))?;
    Ok(found)
}

/// Checks a repeated key: every revision has its value, there are no more revisions than attempts, and no acknowledged
/// one is missing.
fn expect_history(one: &Repeated, history: &BTreeMap<i64, Option<&[u8]>>) -> Result<()> {
    let key = &one.key;
    let puts = history.len();
    let tries = one.tries;
    if let Some((at, _)) = history
        .iter()
        .find(|(_, value)| **value != Some(one.value.as_bytes()))
    {
        bail!("{key} has another value at revision {at}");
    }
    if puts > tries {
        bail!("{key} was put {puts} times, but tried {tries} times");
    }
    match one.acknowledged.iter().find(|at| !history.contains_key(at)) {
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
    fn attempts_are_in_the_history_as_they_were_acknowledged() {
        let events = [
            event(2, "a", Some("1")),
            event(3, "a", None),
            event(3, "b", Some("2")),
            event(4, "a", Some("3")),
        ];
        let check = |attempts: &[(&[Change], Option<i64>)]| {
            let attempts = attempts.iter().map(|(changes, acknowledged)| Attempt {
                changes: changes.to_vec(),
                acknowledged: *acknowledged,
            });
            verify(&events, &attempts.collect::<Vec<_>>(), &[], &[])
        };
        let first = [put("a", "1")];
        let last = [put("a", "3")];
        let both = [Change::Delete("a".into(), 2), put("b", "2")];
        let never = [put("c", "4")];
        let found = check(&[
            (&first, Some(2)),
            (&both, None),
            (&last, Some(4)),
            (&never, None),
        ]);
        let expected = Verified {
            acknowledged: 2,
            took_effect: 1,
            absent: 1,
            repeated: 0,
        };
        assert_eq!(found.unwrap(), expected);

        let half = [Change::Delete("a".into(), 2), put("b", "other")];
        for (wrong, why) in [
            (&[(&first[..], Some(3))][..], "took effect at"),
            (&[(&never, Some(5))], "took effect at"),
            (&[(&half, None)], "took effect at"),
            (
                &[(&first, Some(2)), (&last, Some(4))],
                "no client made revision 3",
            ),
            (&[(&first, Some(2)), (&first, None)], "made revision 2"),
        ] {
            let error = format!("{:#}", check(wrong).unwrap_err());
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_revision_has_one_maker() {
        let mut explained = Explained::default();
        explained.by(2, "a").unwrap();
        explained.by(3, "b").unwrap();
        let error = format!("{:#}", explained.by(3, "c").unwrap_err());
        assert_eq!(error, "both b and c made revision 3");
    }

    #[test]
    fn no_revision_is_left_out_or_beyond_the_last() {
        let mut explained = Explained::default();
        explained.by(2, "a").unwrap();
        explained.by(4, "b").unwrap();
        assert_eq!(
            explained.dense(2).unwrap_err().to_string(),
            "b made revision 4, beyond 2"
        );
        assert_eq!(
            explained.dense(4).unwrap_err().to_string(),
            "no client made revision 3 of 4"
        );
        explained.by(3, "c").unwrap();
        explained.dense(4).unwrap();
    }

    #[test]
    fn a_repeated_key_has_its_value_at_every_revision() {
        let mut one = Repeated::new("k".into(), "v".into());
        one.tries = 2;
        one.acknowledged = vec![7];
        let history = |puts: &[(i64, &'static str)]| {
            puts.iter()
                .map(|(at, value)| (*at, Some(value.as_bytes())))
                .collect()
        };
        expect_history(&one, &history(&[(7, "v")])).unwrap();
        expect_history(&one, &history(&[(7, "v"), (4, "v")])).unwrap();
        for (wrong, why) in [
            (history(&[(7, "v"), (4, "w")]), "another value"),
            (history(&[(7, "v"), (4, "v"), (3, "v")]), "tried 2 times"),
            (history(&[(6, "v")]), "not its own"),
        ] {
            let error = format!("{:#}", expect_history(&one, &wrong).unwrap_err());
            assert!(error.contains(why), "{error}");
        }
    }
}
