//! Raft messages as Go's `encoding/json` writes and reads `raftpb.Message`.
//!
//! This checks every field independently: a message that node-bin has encoded and etcd has decoded is compared by field
//! name.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};
use transport_core::raftpb::{ConfState, Entry, Message, Snapshot, SnapshotMetadata};

/// Encodes a message as Go's `encoding/json` would.
pub fn to_json(message: &Message) -> Value {
    let mut value = json!({
        "type": message.msg_type,
        "to": message.to,
        "from": message.from,
        "term": message.term,
        "logTerm": message.log_term,
        "index": message.index,
        "entries": message.entries.iter().map(entry_to_json).collect::<Vec<_>>(),
        "commit": message.commit,
        "reject": message.reject,
        "rejectHint": message.reject_hint,
        "context": BASE64_STANDARD.encode(&message.context),
    });
    if let Some(snapshot) = &message.snapshot {
        value["snapshot"] = snapshot_to_json(snapshot);
    }
    value
}

fn entry_to_json(entry: &Entry) -> Value {
    json!({
        "Type": entry.entry_type,
        "Term": entry.term,
        "Index": entry.index,
        "Data": BASE64_STANDARD.encode(&entry.data),
    })
}

fn snapshot_to_json(snapshot: &Snapshot) -> Value {
    let metadata = snapshot.metadata.clone().unwrap_or_default();
    let conf_state = metadata.conf_state.unwrap_or_default();
    json!({
        "data": BASE64_STANDARD.encode(&snapshot.data),
        "metadata": {
            "index": metadata.index,
            "term": metadata.term,
            "conf_state": {
                "voters": conf_state.voters,
                "learners": conf_state.learners,
                "voters_outgoing": conf_state.voters_outgoing,
                "learners_next": conf_state.learners_next,
                "auto_leave": conf_state.auto_leave,
            },
        },
    })
}

/// Decodes a message from Go's JSON. Missing fields are zero, and a field of the wrong type is an error.
pub fn from_json(value: &Value) -> Result<Message> {
    Ok(Message {
        msg_type: number(value, "type")? as i32,
        to: number(value, "to")?,
        from: number(value, "from")?,
        term: number(value, "term")?,
        log_term: number(value, "logTerm")?,
        index: number(value, "index")?,
        entries: list(value, "entries", entry_from_json)?,
        commit: number(value, "commit")?,
        snapshot: match &value["snapshot"] {
            Value::Null => None,
            snapshot => Some(Box::new(snapshot_from_json(snapshot)?)),
        },
        reject: flag(value, "reject")?,
        reject_hint: number(value, "rejectHint")?,
        context: bytes(value, "context")?,
    })
}

fn entry_from_json(value: &Value) -> Result<Entry> {
    Ok(Entry {
        entry_type: number(value, "Type")? as i32,
        term: number(value, "Term")?,
        index: number(value, "Index")?,
        data: bytes(value, "Data")?,
    })
}

fn snapshot_from_json(value: &Value) -> Result<Snapshot> {
    let metadata = &value["metadata"];
    let conf_state = &metadata["conf_state"];
    let ids = |name| list(conf_state, name, |id| id.as_u64().context("not an id"));
    Ok(Snapshot {
        data: bytes(value, "data")?,
        metadata: Some(SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: ids("voters")?,
                learners: ids("learners")?,
                voters_outgoing: ids("voters_outgoing")?,
                learners_next: ids("learners_next")?,
                auto_leave: flag(conf_state, "auto_leave")?,
            }),
            index: number(metadata, "index")?,
            term: number(metadata, "term")?,
        }),
    })
}

fn number(value: &Value, name: &str) -> Result<u64> {
    match &value[name] {
        Value::Null => Ok(0),
        field => field
            .as_u64()
            .with_context(|| format!("{name} is {field}, not a number")),
    }
}

fn flag(value: &Value, name: &str) -> Result<bool> {
    match &value[name] {
        Value::Null => Ok(false),
        field => field
            .as_bool()
            .with_context(|| format!("{name} is {field}, not a boolean")),
    }
}

fn bytes(value: &Value, name: &str) -> Result<Bytes> {
    let text = match &value[name] {
        Value::Null => "",
        field => field
            .as_str()
            .with_context(|| format!("{name} is {field}, not a string"))?,
    };
    BASE64_STANDARD
        .decode(text)
        .map(Bytes::from)
        .with_context(|| name.to_owned())
}

fn list<T>(value: &Value, name: &str, parse_item: impl Fn(&Value) -> Result<T>) -> Result<Vec<T>> {
    match &value[name] {
        Value::Null => Ok(Vec::new()),
        field => field
            .as_array()
            .with_context(|| format!("{name} is {field}, not a list"))?
            .iter()
            .map(parse_item)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample_messages;
    use super::*;

    #[test]
    fn every_message_type_round_trips() {
        for message in sample_messages::all(7, 9) {
            assert_eq!(from_json(&to_json(&message)).unwrap(), message);
        }
    }

    #[test]
    fn omitted_fields_are_zero_and_wrong_types_are_rejected() {
        let heartbeat = from_json(&json!({"type": 8, "entries": null})).unwrap();
        assert_eq!(
            heartbeat,
            Message {
                msg_type: 8,
                ..Message::default()
            }
        );
        assert!(from_json(&json!({"type": "8"})).is_err());
    }
}
