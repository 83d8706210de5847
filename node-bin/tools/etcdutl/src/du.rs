//! Formats the report that `etcdctl du` and `etcdutl du` print, and implements `etcdutl du`.
//!
//! Invariant: the rows and `(other)` add up to the total.

use std::{
    ffi::OsString,
    io::{self, Write},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use clap::Args;
use console::Term;
use kvstore::{
    backend::BackendError,
    offline::OfflineError,
    pb::nodebinpb::{NamedSizes, Sizes, SpaceResponse},
    usage::{self, MAX_GROUPS, MAX_NAME_BYTES},
};
use node_cli::{
    ToolError,
    columns::{output_width, paragraph, table},
    names::{KeyFormat, parse_prefix},
    output::{bytes, ignore_broken_pipe},
    progress, snapshot_file,
};
use serde_json::{Value, json};

/// Length of the bar for the largest row. The shorter one is used if that keeps a name from wrapping.
const BAR_WIDTHS: [f64; 2] = [10.0, 5.0];

/// Shows which prefixes and keys fill a snapshot or a stopped member's database, without modifying it
#[derive(Args)]
pub(crate) struct Du {
    /// Path to the snapshot file, database file or data directory
    filename: PathBuf,
    /// Show only the keys with this prefix, grouped one level below it
    prefix: Option<OsString>,
    /// Maximum number of prefixes to show
    #[arg(long, default_value = "10", value_parser = parse_row_limit)]
    limit: u16,
    /// Has no effect, because the argument is always a prefix
    #[arg(long = "prefix")]
    _is_prefix: bool,
    /// Print keys in hexadecimal
    #[arg(long)]
    hex: bool,
    /// Output format
    #[arg(short, long, default_value = "simple", value_parser = ["simple", "table", "json"])]
    write_out: String,
}

fn parse_row_limit(text: &str) -> Result<u16, String> {
    let limit = text.parse().ok();
    let limit = limit.filter(|limit: &u16| (1..=MAX_GROUPS).contains(&usize::from(*limit)));
    limit.ok_or_else(|| format!("expected a whole number between 1 and {MAX_GROUPS}"))
}

impl Du {
    pub(crate) fn run(mut self) -> Result<(), ToolError> {
        if self.filename.is_dir() {
            let paths = ["member/snap/db", "snap/db", "db"].map(|path| self.filename.join(path));
            self.filename = paths
                .iter()
                .find(|path| path.is_file())
                .unwrap_or(&paths[0])
                .clone();
        }
        let prefix = parse_prefix(self.prefix.as_deref().unwrap_or_default().as_bytes());
        let spinner = progress::spinner("Reading the database");
        let report = usage::report_file(&self.filename, &prefix, self.limit.into())
            .map_err(|error| with_advice(error, &self.filename))?;
        drop(spinner);
        let has_wal = self.filename.ends_with("snap/db")
            || self
                .filename
                .canonicalize()
                .is_ok_and(|path| path.ends_with("snap/db"));
        let origin = Origin {
            omission: has_wal.then_some(
                "writes that are only in the member's WAL, if it did not shut down cleanly",
            ),
            ..Origin::default()
        };
        let format = KeyFormat { is_hex: self.hex };
        let text = render(&report, &prefix, &origin, format, self.write_out == "json");
        ignore_broken_pipe(io::stdout().write_all(text.as_bytes()))
    }
}

fn with_advice(error: OfflineError, path: &Path) -> ToolError {
    if let OfflineError::Backend {
        source: BackendError::Locked,
        ..
    } = error
    {
        return ToolError::Other(format!("{error}; use `etcdctl du` for a running member"));
    }
    ToolError::Other(snapshot_file::explain(&error, path))
}

/// What is known about the member or file that a report describes.
#[derive(Default)]
pub struct Origin {
    /// The member's name, or its ID if the name is unknown. A file has none.
    pub member: Option<String>,
    /// Whether a `NOSPACE` alarm is active, if that is known.
    pub is_full: Option<bool>,
    /// Describes data that the report may be missing.
    pub omission: Option<&'static str>,
}

/// Formats the report on the keys under `prefix`.
pub fn render(
    report: &SpaceResponse,
    prefix: &[u8],
    origin: &Origin,
    format: KeyFormat,
    is_json: bool,
) -> String {
    if is_json {
        return format!("{}\n", render_json(report, prefix, origin, format));
    }
    // List fewer of the largest keys if that keeps the first rows from scrolling off the screen.
    let height = Term::stdout()
        .size_checked()
        .map_or(usize::MAX, |(lines, _)| lines.into());
    let with_keys = |keys_max| render_text(report, prefix, origin, format, keys_max);
    let mut texts = (1..=report.keys.len()).rev().map(with_keys);
    texts
        .find(|text| text.lines().count() < height)
        .unwrap_or_else(|| with_keys(usize::MAX))
}

fn render_text(
    report: &SpaceResponse,
    prefix: &[u8],
    origin: &Origin,
    format: KeyFormat,
    keys_max: usize,
) -> String {
    let width = output_width();
    let mut text = paragraph(&headline(report, prefix, format), width);
    if report.keys.is_empty() {
        text += "No keys.\n";
    } else {
        let tables =
            BAR_WIDTHS.map(|bar_width| table(&group_rows(report, bar_width, format), 3, width));
        text.extend(tables.into_iter().min_by_key(|table| table.lines().count()));
        text += "Largest keys, including history:\n";
        let keys = report
            .keys
            .iter()
            .map(|row| name_and_sizes(row, format))
            .map(|(name, sizes)| {
                let plural = if sizes.versions == 1 { " " } else { "s" };
                let state = if sizes.keys == 0 { " (deleted)" } else { "" };
                vec![
                    bytes(sizes.bytes()),
                    format!("{} version{plural}", sizes.versions),
                    name + state,
                ]
            });
        text += &table(&keys.take(keys_max).collect::<Vec<_>>(), 2, width);
    }
    if let Some(member) = &origin.member {
        let alarm = if origin.is_full == Some(true) {
            " A NOSPACE alarm is active, so puts are rejected."
        } else {
            ""
        };
        text += &paragraph(&format!("Reported by member {member}.{alarm}"), width);
    }
    text.extend(
        origin
            .omission
            .map(|omission| paragraph(&format!("Not included: {omission}."), width)),
    );
    text
}

fn headline(report: &SpaceResponse, prefix: &[u8], format: KeyFormat) -> String {
    let total = report.total.unwrap_or_default();
    let mut database = format!("Database {}", bytes(report.database_bytes));
    if report.quota_bytes > 0 {
        database += &format!(" of {}", bytes(report.quota_bytes));
    }
    let used = format!(
        "{} live, {} history",
        bytes(total.live_bytes),
        bytes(total.history_bytes)
    );
    match report.database_bytes.checked_sub(total.bytes()) {
        _ if !prefix.is_empty() => format!("{database}: {used} under {}", format.key(prefix)),
        Some(rest) => format!("{database}: {used}, {} free or overhead", bytes(rest)),
        None => format!("{database}: {used}, including writes that are not yet flushed"),
    }
}

fn group_rows(report: &SpaceResponse, bar_width: f64, format: KeyFormat) -> Vec<Vec<String>> {
    let groups = report.groups.iter().map(|group| {
        let mut others = report
            .groups
            .iter()
            .filter(|other| other.name != group.name);
        let is_rest = others.any(|other| other.name.starts_with(&group.name));
        let suffix = if is_rest { " (rest)" } else { "" };
        (
            format.prefix(&group.name) + suffix,
            group.sizes.unwrap_or_default(),
        )
    });
    let mut groups: Vec<_> = groups.collect();
    groups.extend(
        Some(("(other)".into(), unlisted_sizes(report))).filter(|(_, sizes)| sizes.versions > 0),
    );
    let largest = groups
        .iter()
        .map(|(_, sizes)| sizes.bytes())
        .fold(1, u64::max);
    let mut rows = vec![
        ["LIVE", "HISTORY", "KEYS", "", "PREFIX"]
            .map(String::from)
            .to_vec(),
    ];
    rows.extend(groups.into_iter().map(|(name, sizes)| {
        let bar = "█".repeat((sizes.bytes() as f64 / largest as f64 * bar_width).round() as usize);
        vec![
            bytes(sizes.live_bytes),
            bytes(sizes.history_bytes),
            sizes.keys.to_string(),
            bar,
            name,
        ]
    }));
    rows
}

fn render_json(report: &SpaceResponse, prefix: &[u8], origin: &Origin, format: KeyFormat) -> Value {
    let sizes = |sizes: Sizes| {
        json!({
            "live_bytes": sizes.live_bytes, "history_bytes": sizes.history_bytes,
            "keys": sizes.keys, "versions": sizes.versions,
        })
    };
    let rows = |rows: &[NamedSizes], field: &str| -> Value {
        let rows = rows
            .iter()
            .map(|row| name_and_sizes(row, format))
            .map(|(name, row_sizes)| {
                let mut row = sizes(row_sizes);
                row[field] = name.into();
                row
            });
        rows.collect()
    };
    json!({
        "member": origin.member,
        "nospace": origin.is_full,
        "revision": report.header.unwrap_or_default().revision,
        "database_bytes": report.database_bytes,
        "quota_bytes": (report.quota_bytes > 0).then_some(report.quota_bytes),
        "prefix": format.key(prefix),
        "total": sizes(report.total.unwrap_or_default()),
        "prefixes": rows(&report.groups, "prefix"),
        "other": sizes(unlisted_sizes(report)),
        "largest_keys": rows(&report.keys, "key"),
        "not_included": origin.omission.as_slice(),
    })
}

fn name_and_sizes(row: &NamedSizes, format: KeyFormat) -> (String, Sizes) {
    let suffix = if row.name.len() < MAX_NAME_BYTES {
        ""
    } else {
        "…"
    };
    (
        format.key(&row.name) + suffix,
        row.sizes.unwrap_or_default(),
    )
}

/// Returns the sizes of the groups that have no row.
fn unlisted_sizes(report: &SpaceResponse) -> Sizes {
    let listed = report.groups.iter().filter_map(|group| group.sizes);
    listed.fold(report.total.unwrap_or_default(), |rest, sizes| rest - sizes)
}
