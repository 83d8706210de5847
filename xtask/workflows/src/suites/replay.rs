//! Checks the saved history of a robustness test without a linearizability search.
//!
//! The test searches for an order of the requests that explains all responses, which can take forever if many requests
//! got no response. But each response has a revision, and the watchers have observed what each revision changed, so
//! every response can be compared with the state at its revision. Revisions also must not decrease from one request to
//! the next.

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

/// A value, its mod revision, and its version.
type KeyState<'a> = (&'a Value, i64, i64);

/// Checks a test's saved files, and returns the first contradiction as an error.
pub fn check(dir: &Path) -> Result<()> {
    let changes = Changes::read(&read_records(dir, "watch.json")?)?;
    let mut requests = read_records(dir, "operations.json")?;
    requests.retain(|request| {
        let is_empty = |name| request["Output"][name].as_str().is_none_or(str::is_empty);
        is_empty("Error") && is_empty("ClientError")
    });
    let mut completions: Vec<(i64, i64)> = requests
        .iter()
        .map(|request| (number(&request["Return"]), revision(request)))
        .collect();
    completions.sort_unstable();
    let mut max_revision = 0;
    for (_, revision) in &mut completions {
        max_revision = max_revision.max(*revision);
        *revision = max_revision;
    }
    for request in &requests {
        let call_time = number(&request["Call"]);
        let completed_before = completions.partition_point(|(time, _)| *time < call_time);
        let known_revision = completed_before
            .checked_sub(1)
            .map_or(0, |last| completions[last].1);
        changes
            .check_response(request, known_revision)
            .map_err(|error| anyhow!("{error:#}: {request}"))?;
    }
    Ok(())
}

/// The records in the files with this name, of all clients.
fn read_records(dir: &Path, name: &str) -> Result<Vec<Value>> {
    let error_context = || format!("cannot read {}", dir.display());
    let mut records = Vec::new();
    for client in fs::read_dir(dir).with_context(error_context)? {
        let file = client.with_context(error_context)?.path().join(name);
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
            let recorded_value = key
                .entry(number(&event["Revision"]))
                .or_insert_with(|| value.clone());
            if *recorded_value != value {
                bail!("watchers have seen {recorded_value:?} and {event}");
            }
        }
        Ok(changes)
    }

    fn state_at(&self, key: &str, revision: i64) -> Option<KeyState<'_>> {
        let changes = self.0.get(key)?.range(..=revision).rev();
        let mut versions =
            changes.map_while(|(mod_revision, value)| Some((value.as_ref()?, *mod_revision)));
        let (value, mod_revision) = versions.next()?;
        Some((value, mod_revision, 1 + versions.count() as i64))
    }

    /// Whether the key of a write has changed at this revision.
    fn has_changed(&self, write: &Value, revision: i64) -> bool {
        let changes = self.0.get(text(&write["Key"]));
        changes.is_some_and(|changes| changes.contains_key(&revision))
    }

    /// Checks a response. `known_revision` is the highest revision that any client knew when the request was sent.
    fn check_response(&self, request: &Value, known_revision: i64) -> Result<()> {
        let input = &request["Input"];
        let output = &request["Output"];
        let response_revision = revision(request);
        match text(&input["Type"]) {
            "range" => {
                let requested_revision = number(&input["Range"]["Revision"]);
                if requested_revision == 0 && response_revision < known_revision {
                    bail!("an old read: revision {known_revision} was known");
                }
                let read_revision = if requested_revision == 0 {
                    response_revision
                } else {
                    requested_revision
                };
                self.check_range(&input["Range"], &output["Range"], read_revision)
            }
            "txn" => self.check_txn(
                &input["Txn"],
                &output["Txn"],
                response_revision,
                known_revision,
            ),
            _ => Ok(()),
        }
    }

    fn check_txn(
        &self,
        txn: &Value,
        response: &Value,
        response_revision: i64,
        known_revision: i64,
    ) -> Result<()> {
        let has_failed = response["Failure"] == true;
        let branch = if has_failed {
            &txn["OperationsOnFailure"]
        } else {
            &txn["OperationsOnSuccess"]
        };
        let steps = || list(branch).iter().zip(list(&response["Results"]));
        let has_writes = steps().any(|(step, result)| {
            step["Type"] == "put-operation" || number(&result["Deleted"]) > 0
        });
        if response_revision < known_revision + i64::from(has_writes) {
            bail!("revision {known_revision} was known");
        }
        let compare_revision = response_revision - i64::from(has_writes);
        let conditions_hold = list(&txn["Conditions"]).iter().all(|condition| {
            let state = self.state_at(text(&condition["Key"]), compare_revision);
            let (_, mod_revision, version) = state.unwrap_or((&Value::Null, 0, 0));
            match number(&condition["ExpectedVersion"]) {
                0 => mod_revision == number(&condition["ExpectedRevision"]),
                expected => version == expected,
            }
        });
        if conditions_hold == has_failed {
            bail!("its conditions hold: {conditions_hold}");
        }
        for (step, result) in steps() {
            match text(&step["Type"]) {
                // A read after a write of the same transaction would see that write.
                "range-operation" if !has_writes => {
                    self.check_range(&step["Range"], result, response_revision)?
                }
                "put-operation" if !self.has_changed(&step["Put"], response_revision) => {
                    bail!("no watcher has seen its put");
                }
                "delete-operation"
                    if number(&result["Deleted"]) > 0
                        && !self.has_changed(&step["Delete"], response_revision) =>
                {
                    bail!("no watcher has seen its deletion");
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_range(&self, range: &Value, response: &Value, read_revision: i64) -> Result<()> {
        let start = text(&range["Start"]);
        let end = text(&range["End"]);
        let end = match end {
            "" => Included(start),
            "\0" => Unbounded,
            end => Excluded(end),
        };
        let keys = self.0.range::<str, _>((Included(start), end));
        let expected =
            keys.filter_map(|(key, _)| Some((key.as_str(), self.state_at(key, read_revision)?)));
        let expected: Vec<_> = expected
            .map(|(key, (value, mod_revision, _))| (key, value, mod_revision))
            .collect();
        let actual = list(&response["KVs"]).iter();
        let actual: Vec<_> = actual
            .map(|kv| (text(&kv["Key"]), &kv["Value"], number(&kv["ModRevision"])))
            .collect();
        let is_complete = match number(&range["Limit"]) {
            0 => actual.len() == expected.len(),
            limit => actual.len() == expected.len().min(limit as usize),
        };
        let is_equal = range["KeysOnly"] == true || expected.starts_with(&actual);
        let count_matches = number(&response["Count"]) == expected.len() as i64;
        ensure!(
            is_complete && is_equal && count_matches,
            "at revision {read_revision} there was {expected:?}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A request that was sent at `call_time`, and whose response arrived one tick later.
    fn request(call_time: i64, revision: i64, input: Value, output: Value) -> Value {
        let (kind, input) = input.as_object().unwrap().iter().next().unwrap();
        let mut request = json!({"Call": call_time, "Return": call_time + 1, "Output": {"Revision": revision, "Error": ""}});
        request["Input"]["Type"] = kind.to_lowercase().into();
        request["Input"][kind] = input.clone();
        request["Output"][kind] = output;
        request
    }

    fn put(call_time: i64, revision: i64, value: i64) -> Value {
        let step = json!({"Type": "put-operation", "Put": {"Key": "a", "Value": value}});
        let txn = json!({"Txn": {"OperationsOnSuccess": [step]}});
        request(call_time, revision, txn, json!({"Results": [{}]}))
    }

    fn read(call_time: i64, revision: i64, value: i64, mod_revision: i64) -> Value {
        let range = json!({"Range": {"Start": "a", "End": "", "Revision": 0}});
        let kv = json!({"Key": "a", "Value": value, "ModRevision": mod_revision});
        request(call_time, revision, range, json!({"KVs": [kv], "Count": 1}))
    }

    fn check_requests(requests: &[Value]) -> Result<()> {
        let dir = tempfile::tempdir().unwrap();
        let client = dir.path().join("client-1");
        fs::create_dir(&client).unwrap();
        let event = |revision: i64| json!({"Type": "put-operation", "Key": "a", "Value": revision * 10, "Revision": revision});
        let watch = json!({"Responses": [{"Events": [event(2), event(3)]}]});
        fs::write(client.join("watch.json"), watch.to_string()).unwrap();
        let lines: Vec<_> = requests.iter().map(Value::to_string).collect();
        fs::write(client.join("operations.json"), lines.join("\n")).unwrap();
        check(dir.path())
    }

    #[test]
    fn responses_must_match_their_revision_and_revisions_must_not_decrease() {
        let history = [
            put(0, 2, 20),
            read(2, 2, 20, 2),
            put(4, 3, 30),
            read(6, 3, 30, 3),
        ];
        check_requests(&history).unwrap();
        for (invalid_request, expected_error) in [
            (read(8, 2, 20, 2), "revision 3 was known"),
            (read(8, 3, 20, 2), "there was"),
            (put(8, 3, 30), "revision 3 was known"),
            (put(8, 4, 40), "no watcher has seen its put"),
        ] {
            let mut history = history.to_vec();
            history.push(invalid_request);
            let error = format!("{:#}", check_requests(&history).unwrap_err());
            assert!(error.contains(expected_error), "{error}");
        }
        let condition = json!({"Key": "a", "ExpectedRevision": 2});
        let txn = |failed: bool| {
            let txn = json!({"Txn": {"Conditions": [condition]}});
            request(8, 3, txn, json!({"Failure": failed}))
        };
        check_requests(&[txn(true)]).unwrap();
        assert!(
            check_requests(&[txn(false)])
                .unwrap_err()
                .to_string()
                .contains("conditions")
        );
    }
}
