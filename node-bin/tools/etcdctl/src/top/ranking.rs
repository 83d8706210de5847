//! Combines the members' sketches, and chooses the rows that `top` shows.
//!
//! Invariants:
//! - The rows and `other` add up to the total.
//! - Every client, prefix and first directory with at least 2 % of the total weight is named, whatever the row limit.

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;
use kvstore::{
    grouping::first_level,
    pb::nodebinpb::{Counts, HeavyHitters, LoadResponse, LoadRow},
};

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

impl Label {
    /// Whether the load of `other` belongs to this client, prefix or directory.
    fn covers(&self, other: &Label) -> bool {
        match (&self.prefix, &other.prefix) {
            (None, _) => self.client == other.client,
            (Some(self_prefix), Some(prefix)) => {
                self_prefix == prefix || **self_prefix == *first_level(prefix, 0)
            }
            (Some(_), None) => false,
        }
    }
}

pub(super) type Row = (Label, Counts);

/// A combined row names a client, user, method or prefix that accounts for all but this fraction of its weight.
const DOMINANCE_TOLERANCE_DIVISOR: u64 = 20;

pub(super) struct Ranking {
    /// The heaviest sources, and the remaining load of heavy clients, prefixes and directories. Heaviest first.
    pub rows: Vec<Row>,
    pub total: Counts,
    /// The totals of the clients, prefixes and directories that may have 2 % of the weight.
    heavy: Vec<Row>,
    /// The maximum weight that a source's row is missing.
    pub error: u64,
}

impl Ranking {
    pub(super) fn new(loads: &[LoadResponse], window_ms: u64, limit: usize) -> Ranking {
        let mut total = Counts::default();
        let [mut sources, mut clients, mut prefixes, mut directories] =
            <[MergedSketch; 4]>::default();
        let by_prefix = |row: LoadRow| Label {
            prefix: Some(row.prefix),
            ..Label::default()
        };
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
            clients.add(&load.clients, period_ms, |row| Label {
                client: Some(row.client),
                ..Label::default()
            });
            prefixes.add(&load.prefixes, period_ms, by_prefix);
            directories.add(&load.directories, period_ms, by_prefix);
        }
        // A directory's total includes the group of the same name.
        prefixes
            .rates
            .retain(|label, _| !directories.rates.contains_key(label));
        let threshold = total.weight / 50;
        let heavy = [clients, prefixes, directories]
            .map(|sketch| sketch.at_least(threshold))
            .concat();
        Ranking {
            rows: choose_rows(sorted(sources.rates), &heavy, total, threshold, limit),
            total,
            heavy,
            error: sources.error,
        }
    }

    /// The load that has no row.
    pub(super) fn other(&self) -> Counts {
        self.total - sum(&self.rows)
    }

    /// The heavy clients and prefixes that no row names, because their load is part of other rows.
    pub(super) fn unnamed(&self) -> Vec<Row> {
        let is_unnamed = |(label, _): &&Row| !self.rows.iter().any(|row| label.covers(&row.0));
        sorted(self.heavy.iter().filter(is_unnamed).cloned())
    }
}

/// Lists the heaviest sources, and then lets each `heavy` entry in turn claim its part of the remaining load.
///
/// That load consists of unlisted sources, whose owners are known, and of sources that the sketches evicted. For those,
/// only each entry's amount is known, but not how a client's amount overlaps with a prefix's.
fn choose_rows(
    mut listed: Vec<Row>,
    heavy: &[Row],
    total: Counts,
    threshold: u64,
    limit: usize,
) -> Vec<Row> {
    let evicted_total = total - sum(&listed);
    let evicted: Vec<Row> = heavy
        .iter()
        .map(|(label, counts)| (label.clone(), *counts - covered_counts(label, &listed)))
        .collect();
    let large_count = listed.partition_point(|(_, counts)| counts.weight >= threshold);
    let mut unlisted = listed.split_off(limit.clamp(large_count, listed.len()));
    let mut small = listed.split_off(large_count);
    let mut claims: Vec<Row> = Vec::new();
    for (label, evicted_counts) in &evicted {
        let uncovered_counts = *evicted_counts - covered_counts(label, &claims);
        let unclaimed = evicted_total - sum(&claims);
        // Subtraction saturates, so this is the minimum of each field.
        let claimed = uncovered_counts - (uncovered_counts - unclaimed);
        let remaining_weight = claimed.weight + covered_counts(label, &unlisted).weight;
        if remaining_weight <= threshold / 2 {
            continue;
        }
        let mut parts: Vec<Row> = unlisted
            .extract_if(.., |row| label.covers(&row.0))
            .collect();
        // Small rows that show only a minority of this load would just lower its rank.
        if remaining_weight >= covered_counts(label, &small).weight {
            parts.extend(small.extract_if(.., |row| label.covers(&row.0)));
        }
        let mut counts = sum(&parts);
        counts += claimed;

        let dominant_weight = counts.weight - counts.weight / DOMINANCE_TOLERANCE_DIVISOR;
        let mut label = label.clone();
        for (other, other_counts) in &evicted {
            let overlap_min = (claimed - (evicted_total - *other_counts)).weight;
            if overlap_min + covered_counts(other, &parts).weight >= dominant_weight {
                label.client = label.client.or_else(|| other.client.clone());
                label.prefix = label.prefix.or_else(|| other.prefix.clone());
            }
        }
        label.client = label
            .client
            .or_else(|| dominant(&parts, dominant_weight, |part| &part.client));
        label.prefix = label
            .prefix
            .or_else(|| dominant(&parts, dominant_weight, |part| &part.prefix));
        label.user = dominant(&parts, dominant_weight, |part| &part.user);
        label.method = dominant(&parts, dominant_weight, |part| &part.method);
        claims.push((label.clone(), claimed));
        listed.push((label, counts));
    }
    listed.extend(
        small
            .into_iter()
            .chain(unlisted)
            .take(limit.saturating_sub(large_count)),
    );
    let mut rows = BTreeMap::<Label, Counts>::new();
    for (label, counts) in listed {
        *rows.entry(label).or_default() += counts;
    }
    sorted(rows)
}

/// Returns the value of a column whose rows together have at least `weight`.
fn dominant<T: Clone + Ord>(
    rows: &[Row],
    weight: u64,
    column: fn(&Label) -> &Option<T>,
) -> Option<T> {
    let mut sums = BTreeMap::<_, u64>::new();
    for (label, counts) in rows {
        *sums.entry(column(label)).or_default() += counts.weight;
    }
    sums.into_iter().find(|(_, sum)| *sum >= weight)?.0.clone()
}

fn covered_counts(label: &Label, rows: &[Row]) -> Counts {
    sum(rows.iter().filter(|row| label.covers(&row.0)))
}

fn sum<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Counts {
    let mut sum = Counts::default();
    for (_, counts) in rows {
        sum += *counts;
    }
    sum
}

/// One sketch, summed over all members.
#[derive(Default)]
struct MergedSketch {
    rates: BTreeMap<Label, Counts>,
    error: u64,
}

impl MergedSketch {
    fn add(&mut self, sketch: &Option<HeavyHitters>, period_ms: u64, label: fn(LoadRow) -> Label) {
        let HeavyHitters { rows, error } = sketch.clone().unwrap_or_default();
        self.error = self.error.saturating_add(rate(error, period_ms));
        for row in rows {
            let counts = rates(row.counts.unwrap_or_default(), period_ms);
            *self.rates.entry(label(row)).or_default() += counts;
        }
    }

    /// Returns the entries that may have this weight or more, heaviest first.
    fn at_least(mut self, weight: u64) -> Vec<Row> {
        self.rates
            .retain(|_, counts| counts.weight.saturating_add(self.error) >= weight);
        sorted(self.rates)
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

    fn counts_with_weight(weight: u64) -> Option<Counts> {
        Some(Counts {
            weight,
            ..Counts::default()
        })
    }

    fn sums(requests: &[(Source, u64)], group_key: fn(Source) -> Source) -> BTreeMap<Source, u64> {
        let mut sums = BTreeMap::new();
        for (source, weight) in requests {
            *sums.entry(group_key(*source)).or_default() += weight;
        }
        sums
    }

    /// The response of a member whose sketches lose `1 / divisor` of the total from every row.
    fn response(requests: &[(Source, u64)], divisor: u64) -> LoadResponse {
        let total = requests.iter().map(|(_, weight)| weight).sum();
        let sketch = |group_key| {
            let error = total / divisor;
            let retained = sums(requests, group_key)
                .into_iter()
                .filter(|(_, weight)| *weight > error);
            let rows = retained.map(|((client, prefix), weight)| LoadRow {
                client: client.to_string(),
                prefix: vec![prefix].into(),
                counts: counts_with_weight(weight - error),
                ..LoadRow::default()
            });
            Some(HeavyHitters {
                rows: rows.collect(),
                error,
            })
        };
        LoadResponse {
            total: counts_with_weight(total),
            sources: sketch(|source| source),
            clients: sketch(|(client, _)| (client, 0)),
            prefixes: sketch(|(_, prefix)| (0, prefix)),
            ..LoadResponse::default()
        }
    }

    proptest! {
        #[test]
        fn rows_sum_to_the_total_and_name_every_source_above_two_percent(
            members in vec(vec(((0..60_u8, 0..60_u8), 1..10_000_u64), 1..200), 1..4),
            divisor in prop_oneof![Just(65), Just(500), Just(u64::MAX)],
            limit in 0..25_usize,
        ) {
            let loads: Vec<_> = members.iter().map(|requests| response(requests, divisor)).collect();
            let ranking = Ranking::new(&loads, 7000, limit);
            let listed: u64 = ranking.rows.iter().map(|(_, counts)| counts.weight).sum();
            prop_assert_eq!(listed + ranking.other().weight, ranking.total.weight);

            let unnamed = ranking.unnamed();
            let labels = || ranking.rows.iter().chain(&unnamed).map(|(label, _)| label);
            let heavy = |group_key| {
                let sums = sums(&members.concat(), group_key).into_iter();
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
    fn a_client_with_many_prefixes_and_a_prefix_with_many_clients_are_both_ranked() {
        let mut requests = vec![((1, 1), 500)];
        requests.extend((10..210).flat_map(|n| [((9, n), 10), ((n, 9), 5)]));
        for divisor in [200, u64::MAX] {
            let rows = Ranking::new(&[response(&requests, divisor)], 1000, 20).rows;
            let labels: Vec<_> = rows
                .iter()
                .map(|(label, _)| {
                    (
                        label.client.as_deref(),
                        label.prefix.as_ref().map(|prefix| prefix[0]),
                    )
                })
                .collect();
            assert_eq!(
                labels,
                [(Some("9"), None), (None, Some(9)), (Some("1"), Some(1))]
            );
            // The method is known only if the sources were not evicted.
            assert_eq!(rows[0].0.method.is_some(), divisor == u64::MAX);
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
