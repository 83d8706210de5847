//! Object names. They are descriptive enough that a listing alone shows what a history contains.
//!
//! ```text
//! HISTORY/info
//! HISTORY/base/INDEX-REVISION-TIME
//! HISTORY/base/INDEX-REVISION-TIME.HISTORY-INDEX-TIME.delta
//! HISTORY/log/FIRST-LAST-REVISION-TIME
//! ```
//!
//! Invariant: each object has exactly one valid name. Numbers are zero-padded, so names sort by index.

use std::{fmt, str::FromStr, time::SystemTime};

/// The randomly generated ID of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryId(pub u64);

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for HistoryId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HistoryId, Self::Err> {
        let id = u64::from_str_radix(text, 16).ok().map(HistoryId);
        id.filter(|id| id.to_string() == text).ok_or(
            "expected a history ID of 16 hexadecimal digits, as shown by `etcdutl backup list`",
        )
    }
}

/// The name of a base, which identifies the point at which this full snapshot of the database was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// Index of the last applied entry.
    pub index: u64,
    /// The store revision.
    pub revision: i64,
    /// When the database was copied, in Unix milliseconds.
    pub time_ms: u64,
    /// If this base is a delta, the full base that it must be applied to.
    pub parent: Option<Parent>,
}

/// Identifies the full base that a delta depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Parent {
    /// The history that holds the base.
    pub history: HistoryId,
    /// The base's index.
    pub index: u64,
    /// The base's time, in Unix milliseconds.
    pub time_ms: u64,
}

impl Parent {
    /// Refers to this base of `history`.
    pub fn from_base(history: HistoryId, base: BaseName) -> Parent {
        let BaseName { index, time_ms, .. } = base;
        Parent {
            history,
            index,
            time_ms,
        }
    }

    fn parse(text: &str) -> Option<Parent> {
        let mut parts = text.strip_suffix(".delta")?.splitn(3, '-');
        Some(Parent {
            history: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
            time_ms: parts.next()?.parse().ok()?,
        })
    }
}

/// Identifies the entries stored in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last entry.
    pub last: u64,
    /// The revision after the last entry.
    pub revision: i64,
    /// When the last entry was applied, in Unix milliseconds.
    pub time_ms: u64,
}

/// An object's name, relative to the backup URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Name {
    Info(HistoryId),
    Base(HistoryId, BaseName),
    Segment(HistoryId, SegmentName),
}

impl Name {
    /// Parses an object name. Returns `None` if the object is not part of a backup.
    pub fn parse(text: &str) -> Option<Name> {
        let (history, rest) = text.split_once('/')?;
        let history = history.parse().ok()?;
        let (kind, numbers) = rest.split_once('/').unwrap_or((rest, "0"));
        let (numbers, parent) = numbers.split_once('.').unwrap_or((numbers, ""));
        // The numbers must be below 2^63, so that the index of the next entry cannot overflow.
        let numbers = numbers.split('-').map(|number| number.parse().ok());
        let numbers: Vec<i64> = numbers.collect::<Option<_>>()?;
        let name = match (kind, &numbers[..]) {
            ("info", _) => Name::Info(history),
            ("base", &[index, revision, time_ms]) => {
                let index = index as u64;
                let time_ms = time_ms as u64;
                Name::Base(
                    history,
                    BaseName {
                        index,
                        revision,
                        time_ms,
                        parent: Parent::parse(parent),
                    },
                )
            }
            ("log", &[first, last, revision, time_ms]) if 0 < first && first <= last => {
                let first = first as u64;
                let last = last as u64;
                let time_ms = time_ms as u64;
                Name::Segment(
                    history,
                    SegmentName {
                        first,
                        last,
                        revision,
                        time_ms,
                    },
                )
            }
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// The history that the object belongs to.
    pub fn history(self) -> HistoryId {
        let (Name::Info(id) | Name::Base(id, _) | Name::Segment(id, _)) = self;
        id
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Info(id) => write!(f, "{id}/info"),
            Name::Base(id, base) => {
                write!(
                    f,
                    "{id}/base/{:020}-{:020}-{}",
                    base.index, base.revision, base.time_ms
                )?;
                base.parent.map_or(Ok(()), |parent| {
                    write!(
                        f,
                        ".{}-{:020}-{}.delta",
                        parent.history, parent.index, parent.time_ms
                    )
                })
            }
            Name::Segment(id, segment) => write!(
                f,
                "{id}/log/{:020}-{:020}-{:020}-{}",
                segment.first, segment.last, segment.revision, segment.time_ms
            ),
        }
    }
}

/// Converts to milliseconds since the Unix epoch. Earlier times become 0.
pub fn unix_ms(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.map_or(0, |since_epoch| since_epoch.as_millis() as u64)
}
