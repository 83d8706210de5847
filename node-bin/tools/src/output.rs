//! Prints results in the formats of `etcdutl --write-out`.
//!
//! Invariant: every format is identical to etcdutl's, because scripts parse it (etcd: etcdutl/printer*.go).

use clap::ValueEnum;
use kvstore::{KeyValueHash, offline::SnapshotStatus};
use serde_json::{Value, json};

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    // The variants have no doc comments, because clap would show them in the help text.
    Simple,
    Table,
    Json,
    Fields,
}

/// Prints the status of a snapshot file.
pub(crate) fn status(status: &SnapshotStatus, format: Format) {
    print!("{}", render_status(status, format));
}

fn render_status(status: &SnapshotStatus, format: Format) -> String {
    let version = status.version.map(|version| version.to_string());
    let version = version.unwrap_or_default();
    let names = [
        ["hash", "Hash", "hash"],
        ["revision", "Revision", "revision"],
        ["totalKey", "Keys", "total keys"],
        ["totalSize", "Size", "total size"],
        ["version", "Version", "version"],
    ];
    let values = [
        json!(status.hash),
        json!(status.revision),
        json!(status.total_keys),
        json!(status.total_size),
        json!(version),
    ];
    let shown = [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_keys.to_string(),
        bytes(status.total_size),
        version,
    ];
    render(format, names, values, shown)
}

/// Prints the hash of a database file.
pub(crate) fn hash(hash: &KeyValueHash, format: Format) {
    print!("{}", render_hash(hash, format));
}

fn render_hash(hash: &KeyValueHash, format: Format) -> String {
    let names = [
        ["hash", "Hash", "hash"],
        ["hashRevision", "Hash revision", "hash revision"],
        ["compactRevision", "Compact revision", "compact revision"],
    ];
    let values = [
        json!(hash.hash),
        json!(hash.revision),
        json!(hash.compact_revision),
    ];
    let shown = values.each_ref().map(ToString::to_string);
    render(format, names, values, shown)
}

/// Formats values under their names for the JSON, `fields` and table formats. `shown` holds the human-readable values.
fn render<const N: usize>(
    format: Format,
    names: [[&str; 3]; N],
    values: [Value; N],
    shown: [String; N],
) -> String {
    let named = names.iter().zip(&values);
    match format {
        Format::Simple => format!("{}\n", shown.join(", ")),
        // Avoid a map, which would sort the names.
        Format::Json => {
            let fields: Vec<String> = named
                .map(|([key, ..], value)| format!("\"{key}\":{value}"))
                .collect();
            format!("{{{}}}\n", fields.join(","))
        }
        Format::Fields => named
            .map(|([_, name, _], value)| {
                let value = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                format!("\"{name}\" : {value}\n")
            })
            .collect(),
        Format::Table => {
            let headings = names.map(|[.., heading]| heading).join(", ");
            rows(&headings, &[shown.to_vec()], true)
        }
    }
}

/// Formats rows as plain lines or as a table. `headings` is comma-separated.
pub(crate) fn rows(headings: &str, rows: &[Vec<String>], is_table: bool) -> String {
    if !is_table {
        return rows.iter().map(|row| row.join(", ") + "\n").collect();
    }
    let headings: Vec<&str> = headings.split(", ").collect();
    let width = |text: &str| text.chars().count();
    let widths = headings.iter().enumerate().map(|(at, heading)| {
        let cells = rows.iter().filter_map(|row| row.get(at));
        cells
            .map(|cell| width(cell))
            .fold(width(heading), usize::max)
    });
    let widths: Vec<usize> = widths.collect();
    let rule: String = widths
        .iter()
        .map(|width| format!("{:-<1$}+", "", width + 2))
        .collect();
    let mut table = format!("+{rule}\n|");
    for (heading, width) in headings.iter().zip(&widths) {
        table += &format!(" {:^width$} |", heading.to_uppercase().replace('_', " "));
    }
    table += &format!("\n+{rule}\n");
    for row in rows {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!(" {cell:>width$} |"));
        table += &format!("|{}\n", cells.collect::<String>());
    }
    table + &format!("+{rule}\n")
}

/// Formats a size with decimal units.
pub(crate) fn bytes(size: u64) -> String {
    let mut value = size as f64;
    let mut unit = "B";
    for larger in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if value < 1000.0 {
            break;
        }
        (value, unit) = (value / 1000.0, larger);
    }
    let rounded = (value * 10.0 + 0.5).floor() / 10.0;
    if size >= 10 && rounded < 10.0 {
        format!("{rounded:.1} {unit}")
    } else {
        format!("{rounded:.0} {unit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Output of etcdutl 3.6.16 for one file.
    #[test]
    fn a_status_is_printed_as_etcdutl_does() {
        let status = SnapshotStatus {
            hash: 0x0b6e_a3ab,
            revision: 1205,
            total_keys: 4,
            total_size: 24_576,
            version: "3.6.0".parse().ok(),
        };
        let cases = [
            (Format::Simple, "b6ea3ab, 1205, 4, 25 kB, 3.6.0\n"),
            (
                Format::Json,
                "{\"hash\":191800235,\"revision\":1205,\"totalKey\":4,\"totalSize\":24576,\"version\":\"3.6.0\"}\n",
            ),
            (
                Format::Fields,
                "\"Hash\" : 191800235\n\"Revision\" : 1205\n\"Keys\" : 4\n\"Size\" : 24576\n\"Version\" : 3.6.0\n",
            ),
            (
                Format::Table,
                "+---------+----------+------------+------------+---------+\n\
                 |  HASH   | REVISION | TOTAL KEYS | TOTAL SIZE | VERSION |\n\
                 +---------+----------+------------+------------+---------+\n\
                 | b6ea3ab |     1205 |          4 |      25 kB |   3.6.0 |\n\
                 +---------+----------+------------+------------+---------+\n",
            ),
        ];
        for (format, printed) in cases {
            assert_eq!(render_status(&status, format), printed);
        }
    }

    #[test]
    fn a_hash_is_printed_as_etcdutl_does() {
        let hash = KeyValueHash {
            hash: 7,
            compact_revision: -1,
            revision: 12,
        };
        let object = "{\"hash\":7,\"hashRevision\":12,\"compactRevision\":-1}\n";
        assert_eq!(render_hash(&hash, Format::Json), object);
        assert_eq!(render_hash(&hash, Format::Simple), "7, 12, -1\n");
        let fields = "\"Hash\" : 7\n\"Hash revision\" : 12\n\"Compact revision\" : -1\n";
        assert_eq!(render_hash(&hash, Format::Fields), fields);
    }

    #[test]
    fn sizes_are_rounded_as_go_humanize_does() {
        for (size, shown) in [
            (0, "0 B"),
            (9, "9 B"),
            (12, "12 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (4096, "4.1 kB"),
            (9999, "10 kB"),
            (20_480, "20 kB"),
            (2_500_000, "2.5 MB"),
            (8_700_000_000, "8.7 GB"),
        ] {
            assert_eq!(bytes(size), shown);
        }
    }
}
