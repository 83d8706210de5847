//! Tests of the WAL and the snapshot files through the public API.

mod api;
mod corruption;
mod crash;
mod etcd_files;
mod model;
mod reader;
mod salvage;
mod snap;
mod snapshot_records;
mod space;
mod support;
mod sync_marks;
