//! Formats the output of `top` as text or JSON. Every name that came from a member is escaped.

use std::time::Duration;

use kvstore::pb::nodebinpb::{Counts, LoadResponse};
use node_cli::{
    columns::{paragraph, shorten, table},
    names::{KeyFormat, escaped},
    output::{bytes, pluralize},
};
use node_go::duration;
use serde_json::{Value, json};

use super::ranking::{Label, RATE_UNIT, Ranking, Row};

const HEADINGS: [&str; 9] = [
    "REQ/S", "IN/S", "OUT/S", "FAILED", "WATCHERS", "CLIENT", "USER", "METHOD", "PREFIX",
];
/// The positions of the columns that are omitted from a terminal if they are empty.
const WATCHERS_COLUMN: usize = 4;
const USER_COLUMN: usize = 6;
/// A user name takes at most this fraction of the terminal's width.
const USER_WIDTH_DIVISOR: usize = 6;
/// A smaller error, as a share of the total load, is not mentioned in the text.
const MIN_ERROR_SHARE: f64 = 0.001;
/// Maximum number of heavy clients and prefixes that the live view names below the table.
const MAX_SCREEN_NAMES: usize = 3;

/// The members' responses.
#[derive(Default)]
pub(super) struct Report {
    pub format: KeyFormat,
    pub window_ms: u64,
    pub loads: Vec<LoadResponse>,
    /// The names of the members that responded.
    pub members: Vec<String>,
    /// Descriptions of the load that is not included.
    pub omissions: Vec<String>,
}

impl Report {
    pub(super) fn text(&self, limit: usize, width: usize) -> String {
        self.render(
            &Ranking::new(&self.loads, self.window_ms, limit),
            width,
            usize::MAX,
        )
    }

    /// Like [`text`](Self::text), but moves the lightest rows to `(other)` until the text and the cursor fit into `height`
    /// lines.
    pub(super) fn screen(&self, limit: usize, width: usize, height: usize) -> String {
        let mut ranking = Ranking::new(&self.loads, self.window_ms, limit.min(height));
        loop {
            let text = self.render(&ranking, width, MAX_SCREEN_NAMES);
            if text.lines().count() < height || ranking.rows.len() <= 1 {
                return text;
            }
            ranking.rows.pop();
        }
    }

    /// Returns the text in the client, user, method and prefix columns.
    fn cells(&self, label: &Label) -> [String; 4] {
        let mut names = names(label, self.format);
        names[3] = label.prefix.as_deref().map(|prefix| match prefix {
            [] if label.method.is_none() => "(no key)".into(),
            [] => String::new(),
            // A range over the whole keyspace starts at this key, but some binary keys are in the same group.
            [0] => r"(all keys, or \x00*)".into(),
            _ => self.format.prefix(prefix),
        });
        names.map(|name| match name {
            None => "*".into(),
            Some(name) if name.is_empty() => "-".into(),
            Some(name) => name,
        })
    }

    fn render(&self, ranking: &Ranking, width: usize, names_max: usize) -> String {
        let count = self.members.len();
        let period = period(self.window_ms);
        let members = pluralize(count, "member");
        let headline = format!(
            "Last {period} on {members}: {}",
            format_summary(ranking.total)
        );

        let mut rows = vec![HEADINGS.map(String::from).to_vec()];
        for (label, counts) in &ranking.rows {
            let mut row = numeric_cells(*counts).to_vec();
            row.extend(self.cells(label));
            row[USER_COLUMN] = shorten(&row[USER_COLUMN], width / USER_WIDTH_DIVISOR);
            rows.push(row);
        }
        if ranking.other().weight > 0 {
            let names = ["(other)", "", "", ""].map(String::from);
            rows.push(
                numeric_cells(ranking.other())
                    .into_iter()
                    .chain(names)
                    .collect(),
            );
        }
        for column in [USER_COLUMN, WATCHERS_COLUMN] {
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
        let numeric_columns = rows[0]
            .iter()
            .take_while(|heading| *heading != "CLIENT")
            .count();
        let mut text = paragraph(&headline, width) + &table(&rows, numeric_columns, width);
        for note in self.notes(ranking, names_max) {
            text += &paragraph(&note, width);
        }
        text
    }

    fn notes(&self, ranking: &Ranking, names_max: usize) -> Vec<String> {
        let mut notes = Vec::new();
        let unnamed = ranking.unnamed();
        if !unnamed.is_empty() {
            let names = unnamed.iter().take(names_max).map(|(label, counts)| {
                let [client, _, _, prefix] = self.cells(label);
                let name = if label.client.is_some() {
                    client
                } else {
                    prefix
                };
                format!(
                    "{name} {:.0}%",
                    share(counts.weight, ranking.total.weight) * 100.0
                )
            });
            let mut names: Vec<_> = names.collect();
            if unnamed.len() > names_max {
                names.push(format!(
                    "and {} more (see --once)",
                    unnamed.len() - names_max
                ));
            }
            notes.push(format!("Included above: {}.", names.join(", ")));
        }
        notes.extend(
            self.omissions
                .iter()
                .map(|omission| format!("Not included: {omission}.")),
        );
        let error = share(ranking.error, ranking.total.weight);
        if error >= MIN_ERROR_SHARE {
            let percent = (error * 1000.0).ceil() / 10.0;
            notes.push(format!(
                "These figures are estimates: a row may be too low by {percent}% of the total load, and a combined \
                 row may be too high or too low."
            ));
        }
        notes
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
                .zip(names(label, self.format))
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
            "other": rates(ranking.other()),
            "included_above": ranking.unnamed().iter().map(row).collect::<Value>(),
            "error_share": share(ranking.error, ranking.total.weight),
            "not_included": self.omissions,
        })
    }
}

/// Formats a period in whole seconds.
pub(super) fn period(ms: u64) -> String {
    duration::format(Duration::from_secs(ms.div_ceil(1000))).replace("m0s", "m")
}

fn names(label: &Label, format: KeyFormat) -> [Option<String>; 4] {
    [
        label.client.as_ref().map(escaped),
        label.user.as_ref().map(escaped),
        label.method.as_ref().map(escaped),
        label.prefix.as_ref().map(|prefix| format.key(prefix)),
    ]
}

fn numeric_cells(counts: Counts) -> [String; 5] {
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

fn format_summary(counts: Counts) -> String {
    let [requests, received, sent, failed, _] = numeric_cells(counts);
    let watchers = match counts.watchers {
        0 => String::new(),
        1 => ", 1 watcher".into(),
        count => format!(", {count} watchers"),
    };
    format!("{requests} req/s, {received}/s in, {sent}/s out, {failed} failed{watchers}")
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
    fn a_small_screen_keeps_the_heaviest_row_and_reports_omissions() {
        let counts_with_weight = |weight| {
            Some(Counts {
                weight,
                ..Counts::default()
            })
        };
        let rows = (1..=30).map(|n| LoadRow {
            client: format!("10.0.0.{n}"),
            prefix: "/long".repeat(12).into(),
            counts: counts_with_weight(n),
            ..LoadRow::default()
        });
        let report = Report {
            format: KeyFormat::default(),
            window_ms: 1000,
            loads: vec![LoadResponse {
                total: counts_with_weight(465),
                sources: Some(HeavyHitters {
                    rows: rows.collect(),
                    error: 0,
                }),
                ..LoadResponse::default()
            }],
            members: vec!["n1".into()],
            omissions: vec!["clients of n2".into()],
        };
        for height in [10, 11, 24] {
            let screen = report.screen(30, 80, height);
            assert!((height - 2..height).contains(&screen.lines().count()));
            assert_eq!(
                screen.matches("10.0.0.").count(),
                screen.matches("/long*").count()
            );
            assert!(
                screen.contains("10.0.0.30") && screen.contains("(other)"),
                "{screen}"
            );
            assert!(
                screen.ends_with("Not included: clients of n2.\n"),
                "{screen}"
            );
        }
    }
}
