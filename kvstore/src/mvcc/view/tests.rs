use super::*;
use crate::{
    backend::{Backend, memory::MemoryBackend},
    mvcc::{
        history::placeholder_shape,
        keyspace::{FIRST_REVISION, NEVER_COMPACTED, Restored},
        tree::Tree,
    },
};

#[test]
fn a_view_observes_every_compaction_that_started_before_it_was_pinned() {
    let restored = Restored {
        tree: Tree::default(),
        current: FIRST_REVISION,
        compacted: NEVER_COMPACTED,
        finished_compaction: NEVER_COMPACTED,
    };
    let backend = MemoryBackend::default();
    let keyspace = Keyspace::new(restored, backend.view().unwrap(), 0);
    for main in 2..=20 {
        keyspace
            .index
            .put(b"k", Revision::new(main, 0), placeholder_shape);
    }
    keyspace.publish(20, 5);
    assert!(keyspace.index.raise_floor(5));
    let mut reads = 0;
    let view = keyspace.view_with_compacted(0, || {
        reads += 1;
        let observed = keyspace.compacted();
        if reads == 1 {
            keyspace.publish(20, 10);
            assert!(keyspace.index.raise_floor(10));
        }
        observed
    });
    assert_eq!((view.compacted, reads), (10, 2));
}
