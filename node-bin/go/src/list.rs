//! List flags in the CSV syntax of pflag's `StringSlice`, which etcd's tools and proxies use.
//!
//! The server's own list flags are not CSV: etcd splits them at commas and keeps the quotes.

/// Returns the items of all occurrences of a list flag, without their quotes.
///
/// As in pflag, `""` inside a quoted item stands for one quote, and only the first line of a value is parsed. In
/// addition, this function ignores spaces around an item and a line break next to a comma. A value with misplaced
/// quotes is returned as a single item, so that the caller's error message shows the value as it was typed.
pub fn items(values: &[impl AsRef<str>]) -> Vec<String> {
    let values = values.iter().map(AsRef::as_ref);
    values
        .flat_map(|value| parse_record(value).unwrap_or_else(|| vec![value.into()]))
        .collect()
}

/// Parses the first CSV record. Returns `None` if a quote is misplaced.
fn parse_record(mut text: &str) -> Option<Vec<String>> {
    let mut items = Vec::new();
    loop {
        let (item, rest) = parse_field(text.trim_start())?;
        items.push(item);
        match rest.trim_start().strip_prefix(',') {
            Some(next) => text = next,
            None => {
                let trailing = rest.lines().next().unwrap_or_default();
                return trailing.trim().is_empty().then_some(items);
            }
        }
    }
}

/// Returns the field at the start of `text`, and the text after it.
fn parse_field(text: &str) -> Option<(String, &str)> {
    let Some(mut rest) = text.strip_prefix('"') else {
        let (item, rest) = text.split_at(text.find([',', '\n', '"']).unwrap_or(text.len()));
        return Some((item.trim_end().into(), rest));
    };
    let mut item = String::new();
    loop {
        let (part, after) = rest.split_once('"')?;
        item.push_str(part);
        let Some(more) = after.strip_prefix('"') else {
            return Some((item, after));
        };
        item.push('"');
        rest = more;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_splitting_matches_pflag() {
        for (value, expected) in [
            ("a,b", &["a", "b"][..]),
            (r#""a""#, &["a"]),
            (r#""a",b,"c""#, &["a", "b", "c"]),
            (r#""a,b",c"#, &["a,b", "c"]),
            (r#""a""b","""#, &["a\"b", ""]),
            ("a,,", &["a", "", ""]),
            ("\n\"a\"\r\n", &["a"]),
            ("\"a\"\n\"b\"", &["a"]),
            ("a\nb", &["a"]),
        ] {
            assert_eq!(items(&[value]), expected, "{value:?}");
        }
        assert_eq!(items(&["\"a\",b", "c"]), ["a", "b", "c"]);
    }

    #[test]
    fn whitespace_next_to_a_comma_is_ignored() {
        for value in [r#" "a" , "b" "#, "a,\n  b\n", "a\n,b"] {
            assert_eq!(items(&[value]), ["a", "b"], "{value:?}");
        }
    }

    #[test]
    fn a_value_with_misplaced_quotes_is_unchanged() {
        for value in [r#""a"#, r#"a""#, r#""a"b"#, r#""a" "b""#, r#"["a","b"]"#] {
            assert_eq!(items(&[value]), [value]);
        }
    }
}
