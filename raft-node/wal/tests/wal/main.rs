//! The log and the snapshot files through the public API.

mod calls;
mod crash;
mod damage;
mod go;
mod marks;
mod model;
mod reader;
mod salvage;
mod snap;
mod snapshot_records;
mod space;
mod support;
