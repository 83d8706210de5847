#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod archive;
mod bucket;
mod envelope;
mod error;
mod info;
mod name;
mod scratch;
mod segment;
mod sender;

pub use self::{
    archive::{
        Archive, Comparison, ComparisonResult, ExportedSnapshot, History, Progress, Removal,
        Target, Verdict, VerifiedHistory, decode_delta,
    },
    bucket::without_invalid_names,
    envelope::{Identities, unseal},
    error::BackupError,
    info::Info,
    name::{BaseName, HistoryId, Name, Parent, SegmentName, unix_ms},
    segment::{Record, decode_records},
    sender::{Destination, Queue, Sender, SenderOptions},
};
