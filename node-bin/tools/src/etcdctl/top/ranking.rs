//! Combines the members' sketches, and chooses the rows that `top` shows.
//!
//! Invariants:
//! - The rows and `other` add up to the total.
//! - Every client and every prefix with at least 2 % of the total weight is named, whatever the row limit.

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;
use kvstore::pb::nodebinpb::{Counts, HeavyHitters, LoadResponse, LoadRow};

/// The counts in a [`Ranking`] are fixed-point rates per second with this denominator, except for `watchers`.
pub(super) const RATE_UNIT: u64 = 1_000_000;

/// What a row stands for. `None` means that it combines all values of that column.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Label {
    pub client: Option<String>,
    pub user: Option<Bytes>,
    pub method: Option<String>,
    pub prefix: Option<Bytes>,
}

pub(super) type Row = (Label, Counts);

pub(super) struct Ranking {
    /// The heaviest sources, and the remaining load of heavy prefixes. Heaviest first.
    pub rows: Vec<Row>,
    pub other: Counts,
    pub total: Counts,
    /// The totals of the heavy clients that `rows` does not account for. They overlap with `rows` and `other`.
    pub clients: Vec<Row>,
    /// The maximum weight that a source's row is missing.
    pub error: u64,
}

impl Ranking {
    pub(super) fn new(loads: &[LoadResponse], window_ms: u64, limit: usize) -> Ranking {
        let mut total = Counts::default();
        let [mut sources, mut prefixes, mut clients] = <[Merged; 3]>::default();
        for load in loads {
            // A member rounds the window up to whole slots. One that started recently had no load before that.
            let period_ms = load.window_ms.max(window_ms);
            total += rates(load.total.unwrap_or_default(), period_ms);
            sources.add(&load.sources, period_ms, |row| Label {
                client: Some(row.client),
                user: Some(row.user),
                method: Some(row.method),
                prefix: Some(row.prefix),
            });
            prefixes.add(&load.prefixes, period_ms, |row| Label {
                prefix: Some(row.prefix),
                ..Label::default()
            });
            clients.add(&load.clients, period_ms, |row| Label {
                client: Some(row.client),
                ..Label::default()
            });
        }
        let heavy = total.weight / 50;
        let mut rows = sorted(sources.rates);
        rows.truncate(limit.max(rows.partition_point(|(_, counts)| counts.weight >= heavy)));
        let clients = clients.unexplained(&rows, heavy, |a, b| a.client == b.client);
        let prefixes = prefixes.unexplained(&rows, heavy, |a, b| a.prefix == b.prefix);
        rows.extend(prefixes.into_iter().map(|((label, _), rest)| (label, rest)));
        Ranking {
            other: rows.iter().fold(total, |rest, (_, counts)| rest - *counts),
            rows: sorted(rows),
            total,
            clients: sorted(clients.into_iter().map(|(row, _)| row)),
            error: sources.error,
        }
    }
}

/// One sketch, summed over all members.
#[derive(Default)]
struct Merged {
    rates: BTreeMap<Label, Counts>,
    error: u64,
}

impl Merged {
    fn add(&mut self, sketch: &Option<HeavyHitters>, period_ms: u64, label: fn(LoadRow) -> Label) {
        let HeavyHitters { rows, error } = sketch.clone().unwrap_or_default();
        self.error = self.error.saturating_add(rate(error, period_ms));
        for row in rows {
            let counts = rates(row.counts.unwrap_or_default(), period_ms);
            *self.rates.entry(label(row)).or_default() += counts;
        }
    }

    /// Returns the entries that may weigh `heavy` or more, unless the `listed` rows that match them leave only a small
    /// remainder. Each entry comes with its remainder.
    fn unexplained(
        self,
        listed: &[Row],
        heavy: u64,
        matches: fn(&Label, &Label) -> bool,
    ) -> Vec<(Row, Counts)> {
        let entries = self.rates.into_iter().filter_map(|(label, counts)| {
            let own = listed.iter().filter(|(other, _)| matches(&label, other));
            let rest = own.fold(counts, |rest, (_, counts)| rest - *counts);
            let is_heavy = counts.weight.saturating_add(self.error) >= heavy;
            (is_heavy && (rest == counts || rest.weight >= heavy / 2))
                .then_some(((label, counts), rest))
        });
        entries.collect()
    }
}

fn sorted(rows: impl IntoIterator<Item = Row>) -> Vec<Row> {
    let mut rows: Vec<Row> = rows.into_iter().collect();
    rows.sort_by_key(|(_, counts)| Reverse(counts.weight));
    rows
}

/// Multiplies by a rounded factor, instead of rounding the product, so that the rates add up exactly as the counts do.
fn rate(count: u64, period_ms: u64) -> u64 {
    count.saturating_mul(RATE_UNIT * 1000 / period_ms)
}

fn rates(counts: Counts, period_ms: u64) -> Counts {
    Counts {
        requests: rate(counts.requests, period_ms),
        failed: rate(counts.failed, period_ms),
        received_bytes: rate(counts.received_bytes, period_ms),
        sent_bytes: rate(counts.sent_bytes, period_ms),
        watchers: counts.watchers,
        weight: rate(counts.weight, period_ms),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A client and a prefix.
    type Source = (u8, u8);

    fn weighing(weight: u64) -> Option<Counts> {
        Some(Counts {
            weight,
            ..Counts::default()
        })
    }

    fn sums(requests: &[(Source, u64)], key_of: fn(Source) -> Source) -> BTreeMap<Source, u64> {
        let mut sums = BTreeMap::new();
        for (source, weight) in requests {
            *sums.entry(key_of(*source)).or_default() += weight;
        }
        sums
    }

    /// The response of a member whose sketches lose `1 / divisor` of the total from every row.
    fn response(requests: &[(Source, u64)], divisor: u64) -> LoadResponse {
        let total = requests.iter().map(|(_, weight)| weight).sum();
        let sketch = |key_of| {
            let error = total / divisor;
            let kept = sums(requests, key_of)
                .into_iter()
                .filter(|(_, weight)| *weight > error);
            let rows = kept.map(|((client, prefix), weight)| LoadRow {
                client: client.to_string(),
                prefix: vec![prefix].into(),
                counts: weighing(weight - error),
                ..LoadRow::default()
            });
            Some(HeavyHitters {
                rows: rows.collect(),
                error,
            })
        };
        LoadResponse {
            total: weighing(total),
            sources: sketch(|source| source),
            clients: sketch(|(client, _)| (client, 0)),
            prefixes: sketch(|(_, prefix)| (0, prefix)),
            ..LoadResponse::default()
        }
    }

    proptest! {
        #[test]
        fn rows_add_up_and_name_everything_with_two_percent(
            members in vec(vec(((0..60_u8, 0..60_u8), 1..10_000_u64), 1..200), 1..4),
            divisor in prop_oneof![Just(65), Just(500), Just(u64::MAX)],
            limit in 0..25_usize,
        ) {
            let loads: Vec<_> = members.iter().map(|requests| response(requests, divisor)).collect();
            let ranking = Ranking::new(&loads, 7000, limit);
            let listed: u64 = ranking.rows.iter().map(|(_, counts)| counts.weight).sum();
            prop_assert_eq!(listed + ranking.other.weight, ranking.total.weight);

            let labels = || ranking.rows.iter().chain(&ranking.clients).map(|(label, _)| label);
            let heavy = |key_of| {
                let sums = sums(&members.concat(), key_of).into_iter();
                sums.filter(|(_, weight)| rate(*weight, 7000) * 50 >= ranking.total.weight)
            };
            for ((client, _), _) in heavy(|(client, _)| (client, 0)) {
                prop_assert!(labels().any(|label| label.client == Some(client.to_string())));
            }
            for ((_, prefix), _) in heavy(|(_, prefix)| (0, prefix)) {
                prop_assert!(labels().any(|label| label.prefix.as_deref() == Some(&[prefix])));
            }
        }
    }

    #[test]
    fn each_member_is_averaged_over_its_own_window_unless_it_started_recently() {
        let loads =
            [(20_000, 200), (10_000, 100), (1000, 10)].map(|(window_ms, weight)| LoadResponse {
                window_ms,
                ..response(&[((1, 1), weight)], u64::MAX)
            });
        let rows = Ranking::new(&loads, 10_000, 5).rows;
        assert_eq!((rows.len(), rows[0].1.weight), (1, 21 * RATE_UNIT));
    }
}
