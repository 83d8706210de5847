//! Formats the output of `top` as text or JSON. Every name that came from a member is escaped.

use std::time::Duration;

use kvstore::pb::nodebinpb::{Counts, LoadResponse};
use node_go::duration;
use serde_json::{Value, json};

use super::ranking::{Label, RATE_UNIT, Ranking, Row};
use crate::{
    columns::{escaped, paragraph, shortened, table},
    output::bytes,
};

const HEADINGS: [&str; 9] = [
    "REQ/S", "IN/S", "OUT/S", "FAILED", "WATCHERS", "CLIENT", "USER", "METHOD", "PREFIX",
];
/// The positions of the columns that are omitted from a terminal if they are empty.
const WATCHERS: usize = 4;
const USER: usize = 6;
/// A user name takes at most this fraction of the terminal's width.
const USER_WIDTH_DIVISOR: usize = 6;
/// A smaller error, as a share of the total load, is not mentioned in the text.
const ERROR_SHARE_MIN: f64 = 0.001;

/// The members' responses.
#[derive(Default)]
pub(super) struct Report {
    pub window_ms: u64,
    pub loads: Vec<LoadResponse>,
    /// The names of the members that responded.
    pub members: Vec<String>,
    /// Descriptions of the load that is not included.
    pub unseen: Vec<String>,
}

impl Report {
    pub(super) fn text(&self, limit: usize, width: usize) -> String {
        self.table_and_notes(limit, width).concat()
    }

    /// Like [`text`](Self::text), but drops the lightest rows until the text and the cursor fit into `height` lines.
    pub(super) fn screen(&self, limit: usize, width: usize, height: usize) -> String {
        let mut texts = (1..=limit.min(height))
            .rev()
            .map(|limit| self.text(limit, width));
        texts
            .find(|text| text.lines().count() < height)
            .unwrap_or_else(|| {
                let [table, notes] = self.table_and_notes(1, width);
                let notes =
                    paragraph("More rows do not fit; use --once to see them.", width) + &notes;
                let room = height.saturating_sub(notes.lines().count() + 1);
                table
                    .split_inclusive('\n')
                    .take(room)
                    .chain([&*notes])
                    .collect()
            })
    }

    fn table_and_notes(&self, limit: usize, width: usize) -> [String; 2] {
        let ranking = Ranking::new(&self.loads, self.window_ms, limit);
        let (count, period) = (self.members.len(), period(self.window_ms));
        let plural = if count == 1 { "" } else { "s" };
        let headline = format!(
            "Last {period} on {count} member{plural}: {}",
            in_words(ranking.total)
        );

        let mut rows = vec![HEADINGS.map(String::from).to_vec()];
        for (label, counts) in &ranking.rows {
            let mut row = numbers(*counts).to_vec();
            row.extend(names(label).map(|name| match name {
                None => "*".into(),
                Some(name) if name.is_empty() => "-".into(),
                Some(name) => name,
            }));
            row[USER] = shortened(&row[USER], width / USER_WIDTH_DIVISOR);
            rows.push(row);
        }
        if ranking.other.weight > 0 {
            let names = ["(other)", "", "", ""].map(String::from);
            rows.push(numbers(ranking.other).into_iter().chain(names).collect());
        }
        for column in [USER, WATCHERS] {
            if width < usize::MAX
                && rows[1..]
                    .iter()
                    .all(|row| matches!(&*row[column], "-" | "*" | ""))
            {
                for row in &mut rows {
                    row.remove(column);
                }
            }
        }
        let numeric = rows[0]
            .iter()
            .take_while(|heading| *heading != "CLIENT")
            .count();
        let mut text = paragraph(&headline, width) + &table(&rows, numeric, width);
        for (label, counts) in &ranking.clients {
            let client = escaped(label.client.as_deref().unwrap_or_default());
            text += &paragraph(&format!("Total for {client}: {}", in_words(*counts)), width);
        }

        let mut notes: Vec<_> = self
            .unseen
            .iter()
            .map(|unseen| format!("Not included: {unseen}."))
            .collect();
        let error = share(ranking.error, ranking.total.weight);
        if error >= ERROR_SHARE_MIN {
            let percent = (error * 1000.0).ceil() / 10.0;
            notes.push(format!(
                "Rows are estimates; each may be missing up to {percent}% of the total load."
            ));
        }
        [
            text,
            notes.iter().map(|note| paragraph(note, width)).collect(),
        ]
    }

    pub(super) fn json(&self, limit: usize) -> Value {
        let ranking = Ranking::new(&self.loads, self.window_ms, limit);
        let rates = |counts: Counts| {
            json!({
                "requests_per_second": per_second(counts.requests),
                "failed_per_second": per_second(counts.failed),
                "received_bytes_per_second": per_second(counts.received_bytes),
                "sent_bytes_per_second": per_second(counts.sent_bytes),
                "watchers": counts.watchers,
                "share": share(counts.weight, ranking.total.weight),
            })
        };
        let row = |(label, counts): &Row| {
            let mut row = rates(*counts);
            for (field, name) in ["client", "user", "method", "prefix"]
                .into_iter()
                .zip(names(label))
            {
                row[field] = name.into();
            }
            row
        };
        json!({
            "seconds": self.window_ms as f64 / 1e3,
            "members": self.members,
            "total": rates(ranking.total),
            "rows": ranking.rows.iter().map(row).collect::<Value>(),
            "other": rates(ranking.other),
            "client_totals": ranking.clients.iter().map(row).collect::<Value>(),
            "error_share": share(ranking.error, ranking.total.weight),
            "not_included": self.unseen,
        })
    }
}

/// Formats a period in whole seconds.
pub(super) fn period(ms: u64) -> String {
    duration::format(Duration::from_secs(ms.div_ceil(1000))).replace("m0s", "m")
}

fn names(label: &Label) -> [Option<String>; 4] {
    [
        label.client.as_ref().map(escaped),
        label.user.as_ref().map(escaped),
        label.method.as_ref().map(escaped),
        label.prefix.as_ref().map(escaped),
    ]
}

fn numbers(counts: Counts) -> [String; 5] {
    [
        match per_second(counts.requests) {
            0.0 => "0".into(),
            ..0.1 => "<0.1".into(),
            rate @ ..10.0 => format!("{rate:.1}"),
            rate => format!("{rate:.0}"),
        },
        bytes(counts.received_bytes.div_ceil(RATE_UNIT)),
        bytes(counts.sent_bytes.div_ceil(RATE_UNIT)),
        match share(counts.failed, counts.requests) * 100.0 {
            ..1.0 if counts.failed > 0 => "<1%".into(),
            percent => format!("{percent:.0}%"),
        },
        match counts.watchers {
            0 => "-".into(),
            watchers => watchers.to_string(),
        },
    ]
}

fn in_words(counts: Counts) -> String {
    let [requests, received, sent, failed, _] = numbers(counts);
    format!("{requests} req/s, {received}/s in, {sent}/s out, {failed} failed")
}

fn per_second(rate: u64) -> f64 {
    rate as f64 / RATE_UNIT as f64
}

fn share(part: u64, total: u64) -> f64 {
    (part as f64 / total.max(1) as f64).min(1.0)
}

#[cfg(test)]
mod tests {
    use kvstore::pb::nodebinpb::{HeavyHitters, LoadRow};

    use super::*;

    #[test]
    fn a_small_screen_keeps_the_heaviest_row_and_says_what_is_missing() {
        let weighing = |weight| {
            Some(Counts {
                weight,
                ..Counts::default()
            })
        };
        let rows = (1..=30).map(|n| LoadRow {
            client: format!("10.0.0.{n}"),
            counts: weighing(n),
            ..LoadRow::default()
        });
        let report = Report {
            window_ms: 1000,
            loads: vec![LoadResponse {
                total: weighing(465),
                sources: Some(HeavyHitters {
                    rows: rows.collect(),
                    error: 0,
                }),
                ..LoadResponse::default()
            }],
            members: vec!["n1".into()],
            unseen: vec!["clients of n2".into()],
        };
        for (height, hint) in [(10, "--once"), (30, "(other)")] {
            let screen = report.screen(30, 80, height);
            assert_eq!(screen.lines().count(), height - 1);
            assert!(
                screen.contains("10.0.0.30") && screen.contains(hint),
                "{screen}"
            );
            assert!(
                screen.ends_with("Not included: clients of n2.\n"),
                "{screen}"
            );
        }
    }
}
