//! The ratios to Go's server in `node-bin/docs/performance.md`, with which a run compares its own.

use std::path::PathBuf;

use crate::workspace;

/// How much worse than on the page a ratio must be to be reported. Runs differ by less.
const TOLERANCE: f64 = 1.25;

/// The file.
pub fn path() -> PathBuf {
    workspace::root().join("node-bin/docs/performance.md")
}

/// The ratio of a figure, if the page has it: in the column `ratio` of the row `CASE: FIGURE`. The names are those that
/// the run prints; the unit of the figure does not count.
pub fn ratio(page: &str, case: &str, figure: &str) -> Option<f64> {
    let name = format!("{case}: {}", figure.split(", ").next()?);
    page.split("\n\n").find_map(|table| {
        let column = cells(table.lines().next()?).position(|title| title == "ratio")?;
        let is_named = |line: &&str| cells(line).nth(1) == Some(&name);
        cells(table.lines().find(is_named)?)
            .nth(column)?
            .parse()
            .ok()
    })
}

fn cells(row: &str) -> impl Iterator<Item = &str> {
    row.split('|').map(str::trim)
}

/// Whether a ratio is clearly worse than the one on the page. Only of figures per second, more is better.
pub fn is_worse(figure: &str, ratio: f64, on_page: f64) -> bool {
    match figure.contains("per second") {
        true => ratio * TOLERANCE < on_page,
        false => ratio > on_page * TOLERANCE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_found_by_its_case_and_figure() {
        let page = "\
| | ours | Go | ratio |
|---|---|---|---|
| put: operations per second | 17 | 10 | 1.7 |
| reads: p99 latency | 5 µs | 6 µs | |

| | ratio | ours | Go |
|---|---|---|---|
| put: memory | 0.51 | 10 MB | 20 MB |
";
        for (case, figure, expected) in [
            ("put", "operations per second", Some(1.7)),
            ("put", "memory, MB", Some(0.51)),
            ("put", "CPU", None),
            ("reads", "p99 latency, µs", None),
        ] {
            assert_eq!(ratio(page, case, figure), expected, "{case}: {figure}");
        }
    }

    #[test]
    fn only_a_clear_loss_is_reported() {
        assert!(is_worse("operations per second", 1.0, 2.0));
        assert!(!is_worse("operations per second", 1.9, 2.0));
        assert!(is_worse("p99 latency, µs", 1.0, 0.5));
        assert!(!is_worse("p99 latency, µs", 0.2, 0.5));
    }
}
