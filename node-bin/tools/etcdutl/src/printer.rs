//! Prints results in the formats of `etcdutl --write-out`.
//!
//! Invariant: every format is identical to etcdutl's, because scripts parse it (etcd: etcdutl/printer*.go).

use clap::ValueEnum;
use kvstore::{KeyValueHash, offline::SnapshotStatus};
use node_cli::output::{bytes, rows};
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
    let display_values = [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_keys.to_string(),
        bytes(status.total_size),
        version,
    ];
    render(format, names, values, display_values)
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
    let display_values = values.each_ref().map(ToString::to_string);
    render(format, names, values, display_values)
}

/// Formats values under their names for the JSON, `fields` and table formats. `display_values` holds the human-readable values.
fn render<const N: usize>(
    format: Format,
    names: [[&str; 3]; N],
    values: [Value; N],
    display_values: [String; N],
) -> String {
    let named_values = names.iter().zip(&values);
    match format {
        Format::Simple => format!("{}\n", display_values.join(", ")),
        // Avoid a map, which would sort the names.
        Format::Json => {
            let fields: Vec<String> = named_values
                .map(|([key, ..], value)| format!("\"{key}\":{value}"))
                .collect();
            format!("{{{}}}\n", fields.join(","))
        }
        Format::Fields => named_values
            .map(|([_, name, _], value)| {
                let value = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                format!("\"{name}\" : {value}\n")
            })
            .collect(),
        Format::Table => {
            let headings = names.map(|[.., heading]| heading).join(", ");
            rows(&headings, &[display_values.to_vec()], true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Output of etcdutl 3.6.16 for one file.
    #[test]
    fn status_output_matches_upstream_etcdutl() {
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
        for (format, expected) in cases {
            assert_eq!(render_status(&status, format), expected);
        }
    }

    #[test]
    fn hash_output_matches_upstream_etcdutl() {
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
}
