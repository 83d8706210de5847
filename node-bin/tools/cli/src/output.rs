//! Formats tables and sizes exactly as etcd's tools do, and prints reports.

use std::io;

use crate::ToolError;

pub use go_fmt::bytes;
use tabled::{
    builder::Builder,
    settings::{Alignment, Style, object::Rows, style::HorizontalLine},
};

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
    let headings = headings.to_uppercase().replace('_', " ");
    let mut table = Builder::from_iter(rows);
    table.insert_record(0, headings.split(", "));
    let rule = HorizontalLine::inherit(Style::ascii());
    let mut table = table.build();
    table.with(Style::ascii().remove_horizontal().horizontals([(1, rule)]));
    table
        .with(Alignment::right())
        .modify(Rows::first(), Alignment::center());
    // etcd's tools print a second horizontal line below the header of an empty table.
    let text = table.to_string();
    let closing_rule = text.lines().next().filter(|_| rows.is_empty());
    text.lines()
        .chain(closing_rule)
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Formats a count with its noun, such as `1 key` or `2 keys`.
pub fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
