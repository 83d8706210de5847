//! Word wrapping for help texts and reports.
//!
//! Invariant: only whitespace changes. A word that is wider than a line, such as a long path, is never split.

use std::io::{self, Write};

use crate::{
    columns::{display_width, output_width, wrap_options},
    values,
};

/// Wraps a text at the terminal's width. Returns it unchanged if standard output is not a terminal.
pub fn fit_terminal(text: &str) -> String {
    wrap_lines(text, output_width())
}

/// Prints the help text or usage error that clap has returned.
pub fn print_usage(error: &clap::Error) {
    // If the terminal is gone, nothing can be shown.
    let _ = if let Some(text) = values::reword(error) {
        writeln!(io::stderr(), "error: {text}")
    } else if error.use_stderr() {
        error.print()
    } else {
        io::stdout().write_all(fit_terminal(&error.to_string()).as_bytes())
    };
}

/// Wraps each line. In a line with two columns, such as an option and its description, the second column stays aligned.
fn wrap_lines(text: &str, width: usize) -> String {
    let wrap = |line: &str| {
        if display_width(line) <= width {
            return line.to_owned();
        }
        let trimmed = line.trim_start();
        let rest = trimmed
            .split_once("  ")
            .map_or(trimmed, |(_, second)| second.trim_start());
        let label = &line[..line.len() - rest.len()];
        if rest == trimmed || display_width(label) <= width / 2 {
            return hanging_indent(label, rest, width);
        }
        // Too little room is left for the second column, so it goes below the first.
        format!(
            "{}\n{}",
            label.trim_end(),
            hanging_indent("          ", rest, width)
        )
    };
    text.split('\n').map(wrap).collect::<Vec<_>>().join("\n")
}

/// Wraps a paragraph that follows a label, and indents further lines by the label's width.
pub fn hanging_indent(label: &str, paragraph: &str, width: usize) -> String {
    let indent = " ".repeat(display_width(label));
    let words: Vec<_> = paragraph.split_ascii_whitespace().collect();
    let options = wrap_options(width).initial_indent(label);
    textwrap::fill(&words.join(" "), options.subsequent_indent(&indent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_stay_aligned_and_words_stay_intact() {
        for (text, wrapped) in [
            (
                "  get  Gets a key or a range\n",
                "  get  Gets a key or\n       a range\n",
            ),
            (
                "  --a-long-flag  Does this",
                "  --a-long-flag\n          Does this",
            ),
            (
                "  see /a/path/wider/than/the/line",
                "  see\n  /a/path/wider/than/the/line",
            ),
        ] {
            assert_eq!(wrap_lines(text, 20), wrapped);
            assert_eq!(wrap_lines(text, usize::MAX), text);
        }
    }
}
