//! The tables of the performance appendix: writes them between markers, and reads them back as the reference for a run.

use std::{ops::Range, path::PathBuf};

use anyhow::{Context, Result};

use crate::workspace;

/// The placeholder for a table that has no measurements.
const EMPTY_TABLE: &str = "Not measured yet.";
/// The header of the only column in [`Layout::List`].
const LIST_HEADER: &str = "node-bin / etcd = ratio";

/// A measurement of a case, as the page shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell {
    case: String,
    measurement: String,
    pub text: String,
}

#[derive(Clone, Copy)]
pub enum Layout {
    /// A row for each case, and a column for each measurement.
    Grid,
    /// A row for each measurement of each case; for cases that have few measurements in common.
    List,
}

impl Cell {
    pub fn new(case: &str, measurement: &str, text: &str) -> Cell {
        Cell {
            case: case.into(),
            measurement: measurement.into(),
            text: text.into(),
        }
    }

    pub fn ratio(&self) -> Option<f64> {
        self.text.split("**").nth(1)?.parse().ok()
    }
}

/// Returns the path of the appendix, which has all the tables.
pub fn appendix_path() -> PathBuf {
    workspace::root().join("node-bin/docs/performance-appendix.md")
}

/// Returns the path of the performance page, which has the chart and the methodology.
pub fn overview_path() -> PathBuf {
    workspace::root().join("node-bin/docs/performance.md")
}

pub fn find<'a>(cells: &'a [Cell], case: &str, measurement: &str) -> Option<&'a Cell> {
    let is_named = |cell: &&Cell| cell.case == case && cell.measurement == measurement;
    cells.iter().find(is_named)
}

/// Returns the cell for a case's measurement in a benchmark's table.
pub fn cell(page: &str, [benchmark, case, measurement]: [&str; 3]) -> Result<Cell> {
    let cell = find(&read(page, benchmark)?, case, measurement).cloned();
    cell.with_context(|| format!("`{benchmark}` has no figure `{case}: {measurement}`"))
}

/// Formats a cell as `NODE_BIN / BASELINE = **RATIO**`.
pub fn format_cell(node_bin: f64, baseline: Option<f64>, ratio: Option<f64>) -> String {
    let mut text = format_value(node_bin);
    text.extend(baseline.map(|baseline| format!(" / {}", format_value(baseline))));
    text.extend(ratio.map(|ratio| format!(" = **{}**", format_ratio(ratio))));
    text
}

/// Formats a value with three significant digits. An infinite value means that the member died.
fn format_value(value: f64) -> String {
    if value.is_infinite() {
        return "died".into();
    }
    let value: f64 = format!("{value:.2e}").parse().unwrap_or(value);
    let mut text = value.to_string();
    if value >= 10_000.0 {
        for index in (1..text.len() - 2).rev().step_by(3) {
            text.insert(index, ' ');
        }
    }
    text
}

/// Formats a ratio with two decimals, or more if a later run needs the precision for its reference.
pub fn format_ratio(ratio: f64) -> String {
    match ratio {
        10.0.. => format!("{ratio:.0}"),
        0.0995.. => format!("{ratio:.2}"),
        _ => format_value(format!("{ratio:.1e}").parse().unwrap_or(ratio)),
    }
}

/// Renders the cells as a table, preserving their order.
pub fn render(cells: &[Cell], layout: Layout) -> String {
    if cells.is_empty() {
        return EMPTY_TABLE.into();
    }
    let position = |cell: &Cell| match layout {
        Layout::Grid => [cell.case.clone(), cell.measurement.clone()],
        Layout::List => [
            format!("{}: {}", cell.case, cell.measurement),
            LIST_HEADER.into(),
        ],
    };
    let [rows, columns] = [0, 1].map(|axis| {
        let mut names = Vec::new();
        for name in cells.iter().map(|cell| position(cell)[axis].clone()) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    });
    let mut table = format!("| | {} |\n|---|", columns.join(" | "));
    table += &"---|".repeat(columns.len());
    for row in &rows {
        table += &format!("\n| {row} |");
        for column in &columns {
            let cell = cells
                .iter()
                .find(|cell| position(cell) == [&**row, &**column]);
            table += &cell.map_or(" |".into(), |cell| format!(" {} |", cell.text));
        }
    }
    table
}

/// Parses the cells of the table between the markers with this name.
pub fn read(page: &str, name: &str) -> Result<Vec<Cell>> {
    let lines = page[between_markers(page, name)?].lines();
    let mut rows = lines.map(|line| Vec::from_iter(line.split('|').skip(1).map(str::trim)));
    let header = rows.next().unwrap_or_default();
    let mut cells = Vec::new();
    for row in rows.skip(1) {
        for (column, text) in header.iter().zip(&row).skip(1) {
            let list_entry = row[0].split_once(": ").filter(|_| *column == LIST_HEADER);
            let (case, measurement) = list_entry.unwrap_or((row[0], column));
            cells.extend((!text.is_empty()).then(|| Cell::new(case, measurement, text)));
        }
    }
    Ok(cells)
}

/// Replaces the text between the markers with this name.
pub fn replace(page: &mut String, name: &str, text: &str) -> Result<()> {
    page.replace_range(between_markers(page, name)?, text);
    Ok(())
}

/// Returns the range between `<!-- begin NAME -->` and `<!-- end -->`. A blank line separates it from each marker.
fn between_markers(page: &str, name: &str) -> Result<Range<usize>> {
    let marker = format!("<!-- begin {name} -->\n\n");
    let range = page.find(&marker).and_then(|offset| {
        let start = offset + marker.len();
        let end = start + page[start..].find("\n\n<!-- end -->")?;
        // Otherwise the end marker belongs to the next table, and the prose before that table would be lost.
        (!page[start..end].contains("<!--")).then_some(start..end)
    });
    range.with_context(|| format!("the markers of `{name}` are missing"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_significant_digits_and_small_ratios_have_two() {
        for (node_bin, baseline, expected) in [
            (1000.4, 734.2, "1000 / 734 = **1.36**"),
            (20_649.0, 9996.0, "20 600 / 10 000 = **2.07**"),
            (1_301_000.0, 5700.0, "1 300 000 / 5700 = **228**"),
            (0.6123, 388.0, "0.612 / 388 = **0.0016**"),
            (0.0, 171_000.0, "0 / 171 000 = **0**"),
        ] {
            assert_eq!(
                format_cell(node_bin, Some(baseline), Some(node_bin / baseline)),
                expected
            );
        }
        assert_eq!(format_cell(240.0, Some(f64::INFINITY), None), "240 / died");
    }

    #[test]
    fn tables_round_trip_in_every_layout() {
        let cells = [
            Cell::new("put", "time, s", "1 / 2 = **0.50**"),
            Cell::new("get", "reads", "7"),
        ];
        let grid =
            "| | time, s | reads |\n|---|---|---|\n| put | 1 / 2 = **0.50** | |\n| get | | 7 |";
        let list = "| | node-bin / etcd = ratio |\n|---|---|\n| put: time, s | 1 / 2 = **0.50** |\n| get: reads | 7 |";
        for (cells, layout, table) in [
            (&cells[..], Layout::Grid, grid),
            (&cells[..], Layout::List, list),
            (&[], Layout::Grid, EMPTY_TABLE),
        ] {
            assert_eq!(render(cells, layout), table);
            let page = format!("<!-- begin a -->\n\n{table}\n\n<!-- end -->");
            assert_eq!(read(&page, "a").unwrap(), cells);
        }
        assert_eq!(cells.map(|cell| cell.ratio()), [Some(0.5), None]);
    }

    #[test]
    fn replace_changes_only_the_named_section_of_the_page() {
        let section =
            |name, text| format!("prose\n<!-- begin {name} -->\n\n{text}\n\n<!-- end -->\n");
        let mut page = section("a b", "old") + &section("a", "old") + &section("c", "old");
        replace(&mut page, "a", "new").unwrap();
        assert_eq!(
            page,
            section("a b", "old") + &section("a", "new") + &section("c", "old")
        );
        assert!(replace(&mut page, "b", "new").is_err());
        assert!(replace(&mut page.replacen("<!-- end -->", "", 1), "a b", "new").is_err());
    }
}
