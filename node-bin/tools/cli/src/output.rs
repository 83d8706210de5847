//! Formats tables and sizes exactly as etcd's tools do, and prints reports.

use std::io;

use crate::ToolError;

/// Checks the result of printing a report. It is not an error if the reader, such as `head`, has closed the pipe.
pub fn ignore_broken_pipe(result: io::Result<()>) -> Result<(), ToolError> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result.map_err(ToolError::Print),
    }
}

/// Formats rows as plain lines or as a table. `headings` is comma-separated.
pub fn rows(headings: &str, rows: &[Vec<String>], is_table: bool) -> String {
    if !is_table {
        return rows.iter().map(|row| row.join(", ") + "\n").collect();
    }
    let headings: Vec<&str> = headings.split(", ").collect();
    let width = |text: &str| text.chars().count();
    let widths = headings.iter().enumerate().map(|(index, heading)| {
        let cells = rows.iter().filter_map(|row| row.get(index));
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

/// Formats a count with its noun, such as `1 key` or `2 keys`.
pub fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a size with decimal units.
pub fn bytes(size: u64) -> String {
    let mut value = size as f64;
    let mut unit = "B";
    for larger in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if value < 1000.0 {
            break;
        }
        value /= 1000.0;
        unit = larger;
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

    #[test]
    fn size_rounding_matches_go_humanize() {
        for (size, expected) in [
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
            assert_eq!(bytes(size), expected);
        }
    }
}
