//! The readers of stored Kubernetes objects in `undelete`.
//!
//! Their source files are included directly, because depending on `node-undelete` would add its terminal and
//! command-line libraries to every `cargo xtask test` build.

#[path = "../../../../node-bin/tools/undelete/src/kubernetes/cbor.rs"]
mod cbor;
#[path = "../../../../node-bin/tools/undelete/src/kubernetes/object.rs"]
mod object;

use self::object::{is_marked_for_deletion, lease_duration_s};

/// An object in any encoding. Truncating a CBOR object may make it unreadable, but must not change the result otherwise.
pub fn stored_object(data: &[u8]) {
    let is_marked = is_marked_for_deletion(data);
    let duration_s = lease_duration_s(data);
    if data.starts_with(b"\xd9\xd9\xf7") {
        let half = &data[..data.len() / 2];
        assert!([None, is_marked].contains(&is_marked_for_deletion(half)));
        assert!([None, duration_s].contains(&lease_duration_s(half)));
    }
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::samples::KUBERNETES_OBJECTS, *};

    #[test]
    fn the_seeds_are_accepted() {
        for seed in KUBERNETES_OBJECTS {
            assert_eq!(is_marked_for_deletion(seed), Some(true));
            assert_eq!(lease_duration_s(seed), Some(60));
        }
    }
}
