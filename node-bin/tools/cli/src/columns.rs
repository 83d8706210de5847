//! Lays out the tables of `du` and `top`.
//!
//! Invariant: no line is wider than the terminal. Nothing is shortened if the output is not a terminal.

use console::Term;
pub(crate) use textwrap::core::display_width;
use textwrap::{Options, WordSplitter};
use unicode_width::UnicodeWidthChar;

const GAP: usize = 2;
/// Indentation of the continuation lines of a row.
const INDENT: usize = 8;
/// Narrower terminals are treated as having this width.
const MIN_WIDTH: usize = 20;

/// Returns the terminal's width, or `usize::MAX` if standard output is not a terminal.
pub fn output_width() -> usize {
    let size = Term::stdout().size_checked();
    size.map_or(usize::MAX, |(_, columns)| {
        usize::from(columns).max(MIN_WIDTH)
    })
}

/// Formats rows whose first `numeric_columns` columns are right-aligned. A cell that does not fit moves to a continuation line,
/// and is shortened only if it does not fit there either.
pub fn table(rows: &[Vec<String>], numeric_columns: usize, width: usize) -> String {
    let column_width = |index: usize| {
        rows.iter()
            .map(|row| display_width(&row[index]))
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len))
        .map(column_width)
        .collect();
    let mut text = String::new();
    for row in rows {
        // The end of the text on this line, and the start of the next column.
        let mut end = 0;
        let mut start = 0;
        for (index, cell) in row.iter().enumerate() {
            let cell = shorten(cell, width - INDENT);
            let cell_width = display_width(&cell);
            let column = if index + 1 == row.len() {
                cell_width
            } else {
                widths[index].min(width - INDENT)
            };
            if start + column > width && cell_width > 0 {
                // A placeholder is not worth a line of its own.
                if row[index..] == ["-"] {
                    break;
                }
                text.push('\n');
                end = 0;
                start = INDENT;
            }
            if cell_width > 0 {
                let position = start
                    + if index < numeric_columns {
                        column - cell_width
                    } else {
                        0
                    };
                text += &" ".repeat(position - end);
                text += &cell;
                end = position + cell_width;
            }
            start += column + GAP;
        }
        text.push('\n');
    }
    text
}

/// Wraps a paragraph between words.
pub fn paragraph(text: &str, width: usize) -> String {
    let words: Vec<_> = text.split(' ').map(|word| shorten(word, width)).collect();
    textwrap::fill(&words.join(" "), wrap_options(width)) + "\n"
}

/// Breaks lines only at spaces, so that keys, paths and flags stay intact.
pub(crate) fn wrap_options<'a>(width: usize) -> Options<'a> {
    let options = Options::new(width).break_words(false);
    options.word_splitter(WordSplitter::NoHyphenation)
}

/// Omits the middle of a text that is too wide, because keys differ at both ends.
pub fn shorten(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.into();
    }
    let fitting_bytes = |chars: &mut dyn Iterator<Item = char>, available: usize| -> usize {
        let lengths = chars.scan(available, |available, char| {
            *available = available.checked_sub(char.width().unwrap_or(0))?;
            Some(char.len_utf8())
        });
        lengths.sum()
    };
    let head = fitting_bytes(&mut text.chars(), width / 2);
    let tail = fitting_bytes(&mut text.chars().rev(), (width - 1) / 2);
    format!("{}…{}", &text[..head], &text[text.len() - tail..])
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::names::escaped;

    #[test]
    fn a_long_name_moves_to_its_own_line_before_it_is_shortened() {
        let rows = [
            ["1", "/a/"],
            ["1234567890", "/bbbbbbbb/"],
            ["22", "/cccccc/ddddd/eeeeee/"],
        ];
        let rows = rows.map(|row| row.map(String::from).to_vec());
        let expected =
            "         1  /a/\n1234567890\n        /bbbbbbbb/\n        22\n        /ccccc…eeee/\n";
        assert_eq!(table(&rows, 1, 20), expected);
    }

    proptest! {
        #[test]
        fn arbitrary_names_fit_the_terminal_and_cannot_control_it(
            rows in vec(vec(vec(any::<u8>(), 0..40), 4), 1..4),
            width in MIN_WIDTH..150,
        ) {
            let rows: Vec<Vec<_>> = rows.iter().map(|row| row.iter().map(escaped).collect()).collect();
            for line in (table(&rows, 2, width) + &paragraph(&rows[0].join(" "), width)).lines() {
                prop_assert!(display_width(line) <= width && !line.contains(char::is_control), "{}", line);
            }
            let piped = table(&rows, 2, usize::MAX);
            prop_assert_eq!(piped.lines().count(), rows.len());
            prop_assert!(rows.iter().flatten().all(|cell| piped.contains(cell)));
        }
    }
}
