//! Appends to a peer that opens no stream.

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::raftpb::encoded_len;

use crate::common::{Member, append, long_timeouts};

#[tokio::test]
async fn posted_appends_keep_their_order_and_only_consecutive_ones_merge() {
    // Run with one peer and with two. With two, the entries are encoded in advance so that the peers can share them.
    for peers in [2..3, 2..4] {
        let a = Member::start_with(1, |config| {
            long_timeouts(config);
            config.merges_posted_appends = true;
        });
        let a = a.await;
        let mut b = Member::start_with(2, long_timeouts).await;
        peers.for_each(|id| a.add_peer_at_port(id, b.address.port()));
        let mut rng = SmallRng::seed_from_u64(1);
        let mut index = 0;
        let mut term = 5;
        let sent = Vec::from_iter((0..1000).map(|_| {
            index += 1 + u64::from(rng.random_ratio(1, 99));
            term += u64::from(rng.random_ratio(1, 99));
            let mut append = append(1, 2, index, rng.random_range(0..40_000));
            append.term = term;
            append.commit = index;
            append
        }));
        a.transport.send(sent.clone());
        let mut rest = &sent[..];
        let mut posts = 0;
        while !rest.is_empty() {
            let received = b.next_message().await;
            let parts = rest.split_off(..received.entries.len()).unwrap();
            let mut expected = parts[0].clone();
            for part in &parts[1..] {
                assert_eq!((part.term, part.index), (expected.term, expected.commit));
                expected.entries.extend(part.entries.clone());
                expected.commit = part.commit;
            }
            assert!(received == expected && encoded_len(&received) <= 1 << 20);
            posts += 1;
        }
        assert!(posts < 100, "{posts}");
    }
}
