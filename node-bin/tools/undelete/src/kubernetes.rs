//! What `undelete` knows about Kubernetes.
//!
//! [`layout`] decides which keys belong to a namespace, [`object`] reads two fields from stored objects, [`revision`]
//! finds the state to restore, and [`controllers`] checks that the controller manager has stopped.
//!
//! Invariants:
//! - Values are restored byte for byte. They are decoded only to make decisions, so encrypted objects can be restored.
//! - A value that cannot be decoded is never assumed to be marked for deletion, or to be unmarked.
//! - `object` and `cbor` import nothing else from this crate, because a fuzz target includes their source files.

mod cbor;
pub(super) mod controllers;
pub(super) mod layout;
pub(super) mod object;
pub(super) mod revision;
