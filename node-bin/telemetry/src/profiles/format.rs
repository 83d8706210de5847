//! The pprof file format: profile.proto from github.com/google/pprof.
//!
//! Invariant: the ID of an item is its index in its list plus one, because pprof reserves ID 0.

use std::{
    collections::HashMap,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use prost::Message;

/// A profile before it is encoded.
#[derive(Default)]
pub(crate) struct Recording {
    pub started_at: Option<SystemTime>,
    pub duration: Duration,
    /// CPU time between two samples.
    pub period: Duration,
    pub stacks: Vec<Stack>,
}

/// A stack, and how often it was seen.
pub(crate) struct Stack {
    /// The functions on the stack, innermost first.
    pub functions: Vec<Rc<str>>,
    pub count: i64,
}

#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

/// Type and unit, as positions in the string table.
#[derive(Clone, Copy, Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    value: Vec<i64>,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "3")]
    system_name: i64,
}

/// The strings that every profile has. The first one must be empty.
const STRINGS: [&str; 5] = ["", "samples", "count", "cpu", "nanoseconds"];
const SAMPLES: ValueType = ValueType { kind: 1, unit: 2 };
const CPU: ValueType = ValueType { kind: 3, unit: 4 };

/// Encodes a profile, without compression. Each function is one location.
pub(crate) fn encode(recording: &Recording) -> Vec<u8> {
    let mut ids: HashMap<&str, u64> = HashMap::new();
    let mut string_table = STRINGS.map(String::from).to_vec();
    let period = nanoseconds(recording.period);
    let mut sample = Vec::with_capacity(recording.stacks.len());
    for stack in &recording.stacks {
        let location_id = stack.functions.iter().map(|name| {
            let next_id = ids.len() as u64 + 1;
            *ids.entry(name).or_insert_with(|| {
                string_table.push(name.to_string());
                next_id
            })
        });
        sample.push(Sample {
            location_id: location_id.collect(),
            value: vec![stack.count, stack.count * period],
        });
    }
    let started_at = recording.started_at.unwrap_or(UNIX_EPOCH);
    let ids = 1..=ids.len() as u64;
    let name = |id: u64| STRINGS.len() as i64 + id as i64 - 1;
    let profile = Profile {
        sample_type: vec![SAMPLES, CPU],
        sample,
        location: ids
            .clone()
            .map(|id| Location {
                id,
                line: vec![Line { function_id: id }],
            })
            .collect(),
        function: ids
            .map(|id| Function {
                id,
                name: name(id),
                system_name: name(id),
            })
            .collect(),
        string_table,
        time_nanos: nanoseconds(started_at.duration_since(UNIX_EPOCH).unwrap_or_default()),
        duration_nanos: nanoseconds(recording.duration),
        period_type: Some(CPU),
        period,
    };
    profile.encode_to_vec()
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_list_their_functions_innermost_first() {
        let stack = |functions: &[&str], count| Stack {
            functions: functions.iter().map(|name| (*name).into()).collect(),
            count,
        };
        let recording = Recording {
            period: Duration::from_millis(10),
            stacks: vec![stack(&["write", "main"], 2), stack(&["read", "main"], 1)],
            ..Recording::default()
        };
        let profile = Profile::decode(&*encode(&recording)).unwrap();
        let name = |location: &u64| {
            let location = &profile.location[*location as usize - 1];
            let function = &profile.function[location.line[0].function_id as usize - 1];
            &*profile.string_table[function.name as usize]
        };
        let samples = profile.sample.iter();
        let samples: Vec<(Vec<&str>, &[i64])> = samples
            .map(|sample| {
                (
                    sample.location_id.iter().map(name).collect(),
                    &*sample.value,
                )
            })
            .collect();
        let expected: [(Vec<&str>, &[i64]); 2] = [
            (vec!["write", "main"], &[2, 20_000_000]),
            (vec!["read", "main"], &[1, 10_000_000]),
        ];
        assert_eq!(samples, expected);
    }
}
