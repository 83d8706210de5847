//! Checks the saved history of a robustness test without a search.
//!
//! The test searches for an order of the requests that explains all answers, which can take for ever if many requests
//! had no answer. But each answer has a revision, and watchers have seen what each revision changed. So every answer can
//! be compared with the state at its revision. The revisions also must not go back from one request to the next.

use std::{
    collections::BTreeMap,
    fs,
    ops::Bound::{Excluded, Included, Unbounded},
    path::Path,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Deserializer, Value};

use crate::workspace;

/// All changes of each key, by revision: the new value, or `None` if the key was deleted.
#[derive(Default)]
struct Changes(BTreeMap<String, BTreeMap<i64, Option<Value>>>);

/// A value, the revision that has written it, and how many times it was written since the key was created.
type Found<'a> = (&'a Value, i64, i64);

/// Returns the first contradiction in the files of a test as an error.
pub fn check(folder: &Path) -> Result<()> {
    let changes = Changes::read(&records(folder, "watch.json")?)?;
    let mut requests = records(folder, "operations.json")?;
    requests.retain(|request| {
        let is_empty = |name| request["Output"][name].as_str().is_none_or(str::is_empty);
        is_empty("Error") && is_empty("ClientError")
    });
    let mut answered: Vec<(i64, i64)> = requests
        .iter()
        .map(|request| (number(&request["Return"]), revision(request)))
        .collect();
    answered.sort_unstable();
    let mut highest = 0;
    for (_, revision) in &mut answered {
        highest = highest.max(*revision);
        *revision = highest;
    }
    for request in &requests {
        let call = number(&request["Call"]);
        let earlier = answered.partition_point(|(time, _)| *time < call);
        let before = earlier.checked_sub(1).map_or(0, |last| answered[last].1);
        changes
            .explain(request, before)
            .map_err(|why| anyhow!("{why:#}: {request}"))?;
    }
    Ok(())
}

/// The records in the files with this name, of all clients.
fn records(folder: &Path, name: &str) -> Result<Vec<Value>> {
    let unreadable = || format!("cannot read {}", folder.display());
    let mut records = Vec::new();
    for client in fs::read_dir(folder).with_context(unreadable)? {
        let file = client.with_context(unreadable)?.path().join(name);
        if file.is_file() {
            let text = workspace::read(&file)?;
            for record in Deserializer::from_str(&text).into_iter() {
                records.push(record.with_context(|| file.display().to_string())?);
            }
        }
    }
    Ok(records)
}

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn revision(request: &Value) -> i64 {
    number(&request["Output"]["Revision"])
}

impl Changes {
    /// Collects the events of all watchers, which must agree.
    fn read(watches: &[Value]) -> Result<Changes> {
        let mut changes = Changes::default();
        let responses = watches.iter().flat_map(|watch| list(&watch["Responses"]));
        for event in responses.flat_map(|response| list(&response["Events"])) {
            let value = (event["Type"] == "put-operation").then(|| event["Value"].clone());
            let key = changes.0.entry(text(&event["Key"]).into()).or_default();
            let known = key
                .entry(number(&event["Revision"]))
                .or_insert_with(|| value.clone());
            if *known != value {
                bail!("watchers have seen {known:?} and {event}");
            }
        }
        Ok(changes)
    }

    fn at(&self, key: &str, revision: i64) -> Option<Found<'_>> {
        let until = self.0.get(key)?.range(..=revision).rev();
        let mut written = until.map_while(|(at, value)| Some((value.as_ref()?, *at)));
        let (value, at) = written.next()?;
        Some((value, at, 1 + written.count() as i64))
    }

    /// Whether the key of a write has changed at this revision.
    fn has_changed(&self, write: &Value, at: i64) -> bool {
        let changes = self.0.get(text(&write["Key"]));
        changes.is_some_and(|changes| changes.contains_key(&at))
    }

    /// Checks an answer. `before` is the highest revision that any client knew when the request was sent.
    fn explain(&self, request: &Value, before: i64) -> Result<()> {
        let input = &request["Input"];
        let output = &request["Output"];
        let now = revision(request);
        match text(&input["Type"]) {
            "range" => {
                let wanted = number(&input["Range"]["Revision"]);
                if wanted == 0 && now < before {
                    bail!("an old read: revision {before} was known");
                }
                let at = if wanted == 0 { now } else { wanted };
                self.explain_range(&input["Range"], &output["Range"], at)
            }
            "txn" => self.explain_txn(&input["Txn"], &output["Txn"], now, before),
            _ => Ok(()),
        }
    }

    fn explain_txn(&self, txn: &Value, answer: &Value, now: i64, before: i64) -> Result<()> {
        let has_failed = answer["Failure"] == true;
        let branch = match has_failed {
            true => &txn["OperationsOnFailure"],
            false => &txn["OperationsOnSuccess"],
        };
        let steps = || list(branch).iter().zip(list(&answer["Results"]));
        let writes = steps().any(|(step, result)| {
            step["Type"] == "put-operation" || number(&result["Deleted"]) > 0
        });
        if now < before + i64::from(writes) {
            bail!("revision {before} was known");
        }
        let earlier = now - i64::from(writes);
        let holds = list(&txn["Conditions"]).iter().all(|condition| {
            let found = self.at(text(&condition["Key"]), earlier);
            let (_, at, version) = found.unwrap_or((&Value::Null, 0, 0));
            match number(&condition["ExpectedVersion"]) {
                0 => at == number(&condition["ExpectedRevision"]),
                expected => version == expected,
            }
        });
        if holds == has_failed {
            bail!("its conditions hold: {holds}");
        }
        for (step, result) in steps() {
            match text(&step["Type"]) {
                // A read after a write of the same transaction would see that write.
                "range-operation" if !writes => self.explain_range(&step["Range"], result, now)?,
                "put-operation" if !self.has_changed(&step["Put"], now) => {
                    bail!("no watcher has seen its put");
                }
                "delete-operation"
                    if number(&result["Deleted"]) > 0
                        && !self.has_changed(&step["Delete"], now) =>
                {
                    bail!("no watcher has seen its deletion");
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn explain_range(&self, range: &Value, answer: &Value, at: i64) -> Result<()> {
        let start = text(&range["Start"]);
        let end = text(&range["End"]);
        let end = match end {
            "" => Included(start),
            "\0" => Unbounded,
            end => Excluded(end),
        };
        let keys = self.0.range::<str, _>((Included(start), end));
        let found = keys.filter_map(|(key, _)| Some((key.as_str(), self.at(key, at)?)));
        let found: Vec<_> = found
            .map(|(key, (value, written, _))| (key, value, written))
            .collect();
        let answered = list(&answer["KVs"]).iter();
        let answered: Vec<_> = answered
            .map(|kv| (text(&kv["Key"]), &kv["Value"], number(&kv["ModRevision"])))
            .collect();
        let is_complete = match number(&range["Limit"]) {
            0 => answered.len() == found.len(),
            limit => answered.len() == found.len().min(limit as usize),
        };
        let is_equal = range["KeysOnly"] == true || found.starts_with(&answered);
        let is_counted = number(&answer["Count"]) == found.len() as i64;
        ensure!(
            is_complete && is_equal && is_counted,
            "at revision {at} there was {found:?}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A request that was sent at `call` and answered one moment later.
    fn request(call: i64, revision: i64, input: Value, output: Value) -> Value {
        let (kind, input) = input.as_object().unwrap().iter().next().unwrap();
        let mut request = json!({"Call": call, "Return": call + 1, "Output": {"Revision": revision, "Error": ""}});
        request["Input"]["Type"] = kind.to_lowercase().into();
        request["Input"][kind] = input.clone();
        request["Output"][kind] = output;
        request
    }

    fn put(call: i64, revision: i64, value: i64) -> Value {
        let step = json!({"Type": "put-operation", "Put": {"Key": "a", "Value": value}});
        let txn = json!({"Txn": {"OperationsOnSuccess": [step]}});
        request(call, revision, txn, json!({"Results": [{}]}))
    }

    fn read(call: i64, revision: i64, value: i64, written: i64) -> Value {
        let range = json!({"Range": {"Start": "a", "End": "", "Revision": 0}});
        let kv = json!({"Key": "a", "Value": value, "ModRevision": written});
        request(call, revision, range, json!({"KVs": [kv], "Count": 1}))
    }

    fn checked(requests: &[Value]) -> Result<()> {
        let folder = tempfile::tempdir().unwrap();
        let client = folder.path().join("client-1");
        fs::create_dir(&client).unwrap();
        let event = |revision: i64| json!({"Type": "put-operation", "Key": "a", "Value": revision * 10, "Revision": revision});
        let watch = json!({"Responses": [{"Events": [event(2), event(3)]}]});
        fs::write(client.join("watch.json"), watch.to_string()).unwrap();
        let lines: Vec<_> = requests.iter().map(Value::to_string).collect();
        fs::write(client.join("operations.json"), lines.join("\n")).unwrap();
        check(folder.path())
    }

    #[test]
    fn answers_fit_the_state_at_their_revision_and_never_go_back() {
        let history = [
            put(0, 2, 20),
            read(2, 2, 20, 2),
            put(4, 3, 30),
            read(6, 3, 30, 3),
        ];
        checked(&history).unwrap();
        for (wrong, why) in [
            (read(8, 2, 20, 2), "revision 3 was known"),
            (read(8, 3, 20, 2), "there was"),
            (put(8, 3, 30), "revision 3 was known"),
            (put(8, 4, 40), "no watcher has seen its put"),
        ] {
            let mut history = history.to_vec();
            history.push(wrong);
            let error = format!("{:#}", checked(&history).unwrap_err());
            assert!(error.contains(why), "{error}");
        }
        let condition = json!({"Key": "a", "ExpectedRevision": 2});
        let txn = |failed: bool| {
            let txn = json!({"Txn": {"Conditions": [condition]}});
            request(8, 3, txn, json!({"Failure": failed}))
        };
        checked(&[txn(true)]).unwrap();
        assert!(
            checked(&[txn(false)])
                .unwrap_err()
                .to_string()
                .contains("conditions")
        );
    }
}
