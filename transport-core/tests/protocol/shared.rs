//! Cached entries have the same bytes as newly encoded ones, for every follower and after any change to the log.

use bytes::{Bytes, BytesMut};
use proptest::{collection::vec, prelude::*};
use transport_core::{
    frame::{MessageEncoder, MsgAppEncoder},
    raftpb::*,
};

use crate::support::entry;

fn entries(first: u64, term: u64, sizes: &[usize]) -> Vec<Entry> {
    let entries = (first..).zip(sizes).map(|(index, size)| Entry {
        entry_type: 0,
        term,
        index,
        data: vec![index as u8; *size].into(),
    });
    entries.collect()
}

fn append(entries: &[Entry]) -> Message {
    let (index, term) = entries
        .first()
        .map_or((0, 0), |e| (e.index.wrapping_sub(1), e.term));
    Message {
        msg_type: MessageType::Append as i32,
        to: 2,
        from: 1,
        term,
        log_term: term,
        index,
        entries: entries.to_vec(),
        commit: index,
        ..Message::default()
    }
}

fn concat_chunks(mut output: Output) -> Vec<u8> {
    let chunks = std::iter::from_fn(|| output.pop());
    chunks.flat_map(|chunk| chunk.to_vec()).collect()
}

/// A follower's streams. Each pair has one encoder that always encodes the entries again, and one that uses shared
/// entries.
#[derive(Default)]
struct Follower {
    msgapp_encoders: [MsgAppEncoder; 2],
    message_encoders: [MessageEncoder; 2],
}

impl Follower {
    /// Encodes the entries both ways and compares the results. Returns whether the entries were shared.
    fn send(&mut self, cache: &mut EntryCache, entries: &[Entry]) -> bool {
        let plain = append(entries);
        let mut without_entries = plain.clone();
        let Some(shared) = cache.share(&mut without_entries) else {
            assert_eq!(without_entries, plain, "as it was");
            // Without shared entries there is nothing to compare, but the stream must advance.
            for encoder in &mut self.msgapp_encoders {
                encoder.encode(&plain, &mut BytesMut::new()).unwrap();
            }
            return false;
        };
        assert_eq!(shared.len(), entries.len());
        assert!(without_entries.entries.is_empty());
        let mut outputs = [(); 6].map(|()| Output::new());
        let [a, b, c, d, e, f] = &mut outputs;
        assert_eq!(
            self.msgapp_encoders[0].encode(&plain, a),
            self.msgapp_encoders[1].encode_shared(&without_entries, &shared, b)
        );
        assert_eq!(
            self.message_encoders[0].encode(&plain, c),
            self.message_encoders[1].encode_shared(&without_entries, &shared, d)
        );
        encode_message(&plain, e);
        encode_message_shared(&without_entries, &shared, f);
        assert_eq!(f.len(), shared_len(&without_entries, &shared));
        let [a, b, c, d, e, f] = outputs.map(concat_chunks);
        assert!(a == b, "compact or whole, on the append stream");
        assert!(c == d, "on the message stream");
        assert!(e == f, "by itself");
        true
    }
}

/// An event in a cluster.
#[derive(Clone, Debug)]
enum Step {
    Propose(Vec<(i32, usize)>),
    /// The last entries of the log are replaced, in a later term or in the same one. The latter never happens in Raft.
    Rewrite {
        removed: u64,
        is_new_term: bool,
        sizes: Vec<usize>,
    },
    Send {
        follower: usize,
        max_entries: usize,
    },
    /// A follower's position moves back by this many entries.
    Rewind {
        follower: usize,
        count: u64,
    },
    Reconnect {
        follower: usize,
    },
    Clear,
}

fn size() -> impl Strategy<Value = usize> {
    prop_oneof![6 => 0usize..100, 2 => 100usize..4200, 1 => 4000usize..20_000]
}

fn step() -> impl Strategy<Value = Step> {
    let follower = || 0usize..4;
    let propose = vec((0i32..3, size()), 1..12).prop_map(Step::Propose);
    let rewrite = (0u64..12, any::<bool>(), vec(size(), 0..6));
    let rewrite = rewrite.prop_map(|(removed, is_new_term, sizes)| Step::Rewrite {
        removed,
        is_new_term,
        sizes,
    });
    let send = (follower(), 1usize..20).prop_map(|(follower, max_entries)| Step::Send {
        follower,
        max_entries,
    });
    let rewind =
        (follower(), 1u64..30).prop_map(|(follower, count)| Step::Rewind { follower, count });
    let reconnect = follower().prop_map(|follower| Step::Reconnect { follower });
    prop_oneof![4 => propose, 1 => rewrite, 12 => send, 1 => rewind, 1 => reconnect, 1 => Just(Step::Clear)]
}

proptest! {
    #[test]
    fn cached_entry_encodings_match_freshly_encoded_ones(
        steps in vec(step(), 1..50),
        bound in prop_oneof![Just(0usize), Just(30_000), Just(ENTRY_CACHE_BYTES)],
    ) {
        let mut cache = EntryCache::new(bound);
        let mut log: Vec<Entry> = Vec::new();
        let mut term = 1;
        let mut positions = [0u64; 4];
        let mut followers: [Follower; 4] = Default::default();
        let mut filler = 0u8;
        let mut add = |log: &mut Vec<Entry>, term, entry_type, size| {
            filler = filler.wrapping_add(1);
            let index = log.len() as u64 + 1;
            log.push(Entry { entry_type, term, index, data: vec![filler; size].into() });
        };
        for step in steps {
            match step {
                Step::Propose(proposals) => {
                    proposals.into_iter().for_each(|(kind, size)| add(&mut log, term, kind, size));
                }
                Step::Rewrite { removed, is_new_term, sizes } => {
                    log.truncate(log.len().saturating_sub(removed as usize));
                    term += u64::from(is_new_term);
                    sizes.into_iter().for_each(|size| add(&mut log, term, 0, size));
                    let end = log.len() as u64;
                    positions.iter_mut().for_each(|position| *position = end.min(*position));
                }
                Step::Send { follower, max_entries } => {
                    let from = positions[follower] as usize;
                    let to = log.len().min(from + max_entries);
                    followers[follower].send(&mut cache, &log[from..to]);
                    positions[follower] = to as u64;
                    prop_assert!(cache.bytes() <= bound);
                }
                Step::Rewind { follower, count } => {
                    positions[follower] = positions[follower].saturating_sub(count);
                }
                Step::Reconnect { follower } => followers[follower] = Follower::default(),
                Step::Clear => cache.clear(),
            }
        }
    }

    #[test]
    fn entry_encodings_are_cached_only_for_contiguous_indexes(mut entries in vec(entry(), 1..8), first in any::<u64>(), gap in 0usize..20) {
        let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
        prop_assert!(cache.share(&mut append(&entries[..0])).is_none());
        for (i, entry) in entries.iter_mut().enumerate() {
            let skipped = u64::from(i >= gap && gap > 0);
            entry.index = first.wrapping_add(i as u64 + skipped);
        }
        let count = entries.len();
        let is_contiguous = first.checked_add(count as u64).is_some() && (gap == 0 || gap >= count);
        for _ in 0..2 {
            prop_assert_eq!(Follower::default().send(&mut cache, &entries), is_contiguous);
        }
        prop_assert_eq!(cache.take_encoded(), if is_contiguous { count as u64 } else { 0 });
    }
}

#[test]
fn each_entry_is_encoded_once_for_four_followers() {
    let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
    let mut followers: [Follower; 4] = Default::default();
    let sizes: Vec<usize> = (0..400).map(|n| n * 37 % 9000).collect();
    let log = entries(1, 1, &sizes);
    for batch in log.chunks(8) {
        for follower in &mut followers[..3] {
            assert!(follower.send(&mut cache, batch));
        }
    }
    // A slow follower receives the same entries, batched differently.
    for batch in log[200..].chunks(5) {
        assert!(followers[3].send(&mut cache, batch));
    }
    assert_eq!(cache.take_encoded(), 400);
    assert_eq!(cache.take_encoded(), 0);
}

#[test]
fn an_entry_is_not_mistaken_for_another_with_the_same_index_and_term() {
    let large = REFERENCE_BYTES_MIN;
    let sizes = [0, 1, 64, 65, large - 1, large, large + 1];
    for old_size in sizes {
        for new_size in sizes {
            for (same_bytes, preceding_size) in [(true, 3), (false, 3), (true, 0), (false, 0)] {
                let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
                // The entry under test is the middle one. The last entry is large enough for its data to be referenced
                // rather than copied, which closes the `EncodedRun`.
                let cached = entries(7, 1, &[preceding_size, old_size, large]);
                let mut follower = Follower::default();
                assert!(follower.send(&mut cache, &cached));
                assert_eq!(cache.take_encoded(), 3);
                let mut modified_entries = entries(7, 1, &[preceding_size, new_size, large]);
                if !same_bytes {
                    modified_entries[1].data = Bytes::from(vec![99; new_size]);
                }
                assert!(follower.send(&mut cache, &modified_entries));
                let is_same = modified_entries[1].data == cached[1].data;
                assert_eq!(cache.take_encoded(), if is_same { 0 } else { 2 });
            }
        }
    }
    let cached = entries(7, 1, &[64]);
    for change in [
        |entry: &mut Entry| entry.term = 2,
        |entry: &mut Entry| entry.entry_type = 1,
    ] {
        let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
        assert!(Follower::default().send(&mut cache, &cached));
        let mut modified_entries = cached.clone();
        change(&mut modified_entries[0]);
        assert!(Follower::default().send(&mut cache, &modified_entries));
        assert_eq!(cache.take_encoded(), 2);
    }
}

#[test]
fn the_cache_retains_the_newest_entries_within_its_limit() {
    let bytes_max = 100_000;
    let mut cache = EntryCache::new(bytes_max);
    let mut follower = Follower::default();
    let log = entries(1, 1, &[1000; 1000]);
    for batch in log.chunks(10) {
        assert!(follower.send(&mut cache, batch));
        assert!(cache.bytes() <= bytes_max, "{}", cache.bytes());
    }
    assert_eq!(cache.take_encoded(), 1000);
    assert!(follower.send(&mut cache, &log[950..]), "held");
    assert!(!follower.send(&mut cache, &log[..10]), "gone");
    assert_eq!(cache.take_encoded(), 0);
    // A new leader has replaced the end of the log.
    let new_leader_entries = entries(5, 2, &[64; 3]);
    assert!(follower.send(&mut cache, &new_leader_entries));
    assert_eq!(cache.take_encoded(), 3);
    // One message exceeds the limit of the cache.
    let oversized = entries(8, 2, &[1000; 200]);
    assert!(follower.send(&mut cache, &oversized));
    assert!(cache.bytes() <= bytes_max);
    assert_eq!(cache.take_encoded(), 200);
    cache.clear();
    assert_eq!(cache.bytes(), 0);
    assert!(
        follower.send(&mut cache, &new_leader_entries),
        "from anywhere again"
    );
}

#[test]
fn no_large_payload_is_copied() {
    let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
    let log = entries(1, 1, &[10, REFERENCE_BYTES_MIN, 20]);
    let mut without_entries = append(&log);
    let shared = cache.share(&mut without_entries).unwrap();
    let mut output = Output::new();
    let mut encoder = MsgAppEncoder::new();
    encoder
        .encode_shared(&without_entries, &shared, &mut output)
        .unwrap();
    let chunks = std::iter::from_fn(|| output.pop());
    let referenced = chunks.filter(|chunk| chunk.as_ptr() == log[1].data.as_ptr());
    assert_eq!(referenced.count(), 1);
}
