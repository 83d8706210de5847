#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod alarm;
mod apply;
pub mod auth;
pub mod backend;
mod cancellation;
mod compaction;
mod config;
mod convert;
mod corruption;
mod error;
mod fields;
mod file_identity;
mod flush;
#[doc(hidden)]
pub mod grouping;
mod image;
pub mod lease;
pub mod membership;
mod metrics;
pub mod mvcc;
pub mod offline;
mod operation;
mod position;
pub mod quota;
mod reader;
mod received;
mod request;
mod response;
#[doc(hidden)]
pub mod salvage;
mod store;
#[doc(hidden)]
pub mod usage;
pub mod v2store;
pub mod version;
pub mod watch;

use kvstore_bolt::{cache, files};

pub use alarm::Alarms;
pub use apply::changed_leases;
pub use cancellation::Cancellation;
pub use config::StoreConfig;
pub use convert::convert_store;
pub use error::{ApplyError, Code, FatalError, ImageError, OpenError};
pub use flush::{BlockReason, PendingCommit};
pub use image::Image;
#[doc(inline)]
pub use kvstore_bolt as bolt;
#[doc(inline)]
pub use kvstore_pb as pb;
#[doc(hidden)]
pub use kvstore_pb::methods;
pub use metrics::declared::declared_metrics;
#[doc(hidden)]
pub use mvcc::LocatedRows;
pub use mvcc::{
    Deferred, Event, EventKind, KeyInterval, KeySet, KeyValueHash, Revision, RowKey,
    StreamedResponse, is_read_only, is_valid_sort,
};
pub use operation::Operation;
pub use reader::Reader;
pub use received::{ReceivedError, prepare_received};
pub use request::Request;
pub use response::{Applied, LeaseChange, Response, SideEffect};
pub use store::{Store, Stored};
pub use transport_core::metrics::{Metric, SharedRecorder};
