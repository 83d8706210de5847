//! Checks the meter's invariants against exact counts.

use std::{collections::HashMap, fmt::Debug, hash::Hash, net::Ipv4Addr, thread};

use proptest::prelude::{ProptestConfig, proptest};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    sketch::{Counter, MAX_KEYS},
    *,
};

fn source(client: u32, prefix: u32) -> Source {
    Source {
        prefix: Prefix::new(format!("/{prefix}/example.com/reports/").as_bytes()),
        ..Source::new(Ipv4Addr::from(client).into(), 0)
    }
}

fn request(weight: u64) -> Counts {
    Counts {
        requests: 1,
        weight,
        ..Counts::default()
    }
}

fn assert_bounds<K: Copy + Debug + Eq + Hash>(
    sketch: Sketch<K>,
    requests: &[(Source, u64)],
    key_fn: fn(&Source) -> K,
) {
    let mut exact_weights = HashMap::<K, u64>::new();
    for (source, weight) in requests {
        *exact_weights.entry(key_fn(source)).or_default() += weight;
    }
    let (heaviest, error) = sketch.into_heaviest();
    let mut heaviest: HashMap<K, Counts> = heaviest.collect();
    assert!(error * 65 <= exact_weights.values().sum());
    for (key, weight) in exact_weights {
        let counted_weight = heaviest.remove(&key).unwrap_or_default().weight;
        assert!(
            (counted_weight..=counted_weight + error).contains(&weight),
            "{key:?}"
        );
    }
    assert!(heaviest.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn counts_are_within_the_reported_error(seed: u64, slots in 1..8_u32, skipped in 0..3_u32) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let start = Instant::now();
        let meter = LoadMeter::new(start);
        let mut requests = Vec::new();
        for slot in 0..skipped + slots {
            meter.rotate(start + SLOT_DURATION * slot);
            // 66 equally heavy keys are close to the worst case for a sealed sketch.
            let [clients, prefixes, weights] = [(); 3].map(|()| [1, 66, 500, 100_000][rng.random_range(0..4)]);
            for _ in 0..rng.random_range(0..3000) {
                let mut pick = |count| if rng.random_bool(0.02) { 0 } else { rng.random_range(0..count) };
                let source = source(pick(clients), pick(prefixes));
                let weight = 1 + u64::from(pick(weights));
                meter.add(&source, request(weight));
                requests.extend((slot >= skipped).then_some((source, weight)));
            }
        }
        let summary = meter.summary(start + SLOT_DURATION * (skipped + slots), SLOT_DURATION * slots);
        assert_eq!(summary.total.requests, requests.len() as u64);
        assert_bounds(summary.sources, &requests, |source| *source);
        assert_bounds(summary.clients, &requests, |source| source.client);
        assert_bounds(summary.prefixes, &requests, |source| source.prefix);
        assert_bounds(summary.directories, &requests, |source| Prefix::new(first_level(source.prefix.as_bytes(), 0)));
    }
}

#[test]
fn a_flood_of_distinct_sources_is_kept_for_15_minutes_in_less_than_8_mb() {
    let start = Instant::now();
    let meter = LoadMeter::new(start);
    for slot in 1..=100 {
        for n in slot * 1000..(slot + 1) * 1000 {
            meter.add(&source(n, n), request(1));
        }
        meter.rotate(start + SLOT_DURATION * slot);
    }
    let now = start + SLOT_DURATION * 100;
    let summary = meter.summary(now, Duration::MAX);
    assert_eq!(now - summary.start, Duration::from_secs(15 * 60));
    assert_eq!(summary.total.requests, 90_000);
    assert!(meter.pending.own().lock().capacity() * meter.pending.all().count() <= MAX_PENDING);

    let slot_bytes = |slot: &Arc<Slot>| {
        size_of_val(&*slot.sources.counters)
            + size_of_val(&*slot.clients.counters)
            + size_of_val(&*slot.prefixes.counters)
            + size_of_val(&*slot.directories.counters)
    };
    let finished_bytes: usize = meter.slots.lock().finished.iter().map(slot_bytes).sum();
    // The current slot and a report each have four sketches, which consist of a table and a buffer.
    let entry_bytes = size_of::<(Source, Counter)>()
        + size_of::<(Ipv6Addr, Counter)>()
        + 2 * size_of::<(Prefix, Counter)>();
    let table_bytes =
        (MAX_PENDING * size_of::<(Source, Counter)>() + 4 * MAX_KEYS * entry_bytes) * 8 / 7;
    assert!(
        finished_bytes + table_bytes < 8_000_000,
        "{finished_bytes} + {table_bytes}"
    );
}

#[test]
fn the_load_meter_counts_every_request_during_concurrent_updates_and_rotation() {
    let now = Instant::now();
    let meter = LoadMeter::new(now);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for n in 0..5000 {
                    meter.add(&source(n, 0), request(1));
                    if n % 2000 == 0 {
                        meter.rotate(now);
                    }
                }
            });
        }
    });
    let (mut prefixes, error) = meter.summary(now, SLOT_DURATION).prefixes.into_heaviest();
    assert_eq!((prefixes.next().unwrap().1.requests, error), (20_000, 0));
}

#[test]
fn counting_does_not_take_the_shared_lock() {
    let meter = LoadMeter::new(Instant::now());
    let _guard = meter.slots.lock();
    for n in 0..10_000 {
        meter.add(&source(n % 2, 0), request(1));
    }
    assert_eq!(meter.pending.own().lock()[&source(1, 0)].requests, 5000);
}
