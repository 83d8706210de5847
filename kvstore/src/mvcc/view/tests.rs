use super::*;
use crate::{
    backend::{Backend, memory::MemoryBackend},
    mvcc::{
        history::any_row,
        keyspace::{FIRST_REVISION, NEVER_COMPACTED, Restored},
        tree::Tree,
    },
};

#[test]
fn a_view_knows_of_every_compaction_that_has_begun_before_it_is_pinned() {
    let restored = Restored {
        tree: Tree::default(),
        current: FIRST_REVISION,
        compacted: NEVER_COMPACTED,
        finished: NEVER_COMPACTED,
    };
    let backend = MemoryBackend::default();
    let keyspace = Keyspace::new(restored, backend.view().unwrap(), 0);
    for main in 2..=20 {
        keyspace.index.put(b"k", Revision::new(main, 0), any_row);
    }
    keyspace.publish(20, 5);
    assert!(keyspace.index.raise_floor(5));
    let mut looks = 0;
    let view = keyspace.view_above(0, || {
        looks += 1;
        let seen = keyspace.compacted();
        if looks == 1 {
            keyspace.publish(20, 10);
            assert!(keyspace.index.raise_floor(10));
        }
        seen
    });
    assert_eq!((view.compacted, looks), (10, 2));
}
