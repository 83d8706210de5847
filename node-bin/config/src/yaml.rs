//! A YAML parser for configuration files that produces JSON values. It also reads JSON, which is valid YAML.
//!
//! Scalars get the same types as in etcd's YAML library, so both servers read the same settings from a file.
//!
//! Invariant: nesting depth and value count are bounded, so nested aliases cannot exhaust memory.

use std::collections::HashMap;

use go_fmt::quoted;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use serde_json::{Map, Number, Value};

use super::value::{self, Kind};

/// Maximum number of values in a file. An aliased value counts once per use.
const MAX_VALUES: usize = 100_000;

/// Each copy of a string counts toward the value limit, as one value per this many bytes. Strings are copied when an
/// alias is expanded and when a key path is built.
const BYTES_PER_VALUE: usize = 256;

/// Maximum nesting depth.
const MAX_DEPTH: usize = 64;

/// The first document of a file.
#[derive(Debug, PartialEq)]
pub(crate) struct Document {
    /// The document's value, or null if the file is empty.
    pub value: Value,
    /// The 1-based line number of each key. Keys within a section are written as `section.key`.
    pub lines: HashMap<String, usize>,
    /// The source text of each value that is neither quoted nor tagged, by key.
    pub unquoted: HashMap<String, String>,
}

/// A line number and a warning about a likely mistake on that line.
pub(crate) type YamlWarning = (usize, String);

/// An error from parsing a YAML file.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum YamlError {
    #[error("line {0}: {1}")]
    Syntax(usize, String),
    #[error("nested too deeply")]
    TooDeep,
    #[error("too many values")]
    TooManyValues,
}

fn syntax_error(line: usize, problem: impl Into<String>) -> YamlError {
    YamlError::Syntax(line, problem.into())
}

/// Parses the first document, in UTF-8 or UTF-16.
pub(crate) fn parse(bytes: &[u8], warnings: &mut Vec<YamlWarning>) -> Result<Document, YamlError> {
    let text = decode_text(bytes)?;
    warnings.extend((1..).zip(text.lines()).filter_map(unusual_space));
    let mut reader = Reader {
        parser: Parser::new_from_str(&text),
        anchors: HashMap::new(),
        lines: HashMap::new(),
        unquoted: HashMap::new(),
        warnings,
        line: 0,
        value_count: 0,
    };
    let value = loop {
        match reader.next()? {
            Event::StreamEnd => break Value::Null,
            Event::DocumentStart(_) => {
                let first = reader.next()?;
                let value = reader.value(first, 0, "")?;
                // Fails if the document is followed by invalid trailing content.
                reader.next()?;
                reader.warn_on_second_document();
                break value;
            }
            _ => {}
        }
    };
    Ok(Document {
        value,
        lines: reader.lines,
        unquoted: reader.unquoted,
    })
}

/// Warns about unusual Unicode spaces, which often come from text copied from a web page. YAML treats them as ordinary
/// characters.
fn unusual_space((number, line): (usize, &str)) -> Option<YamlWarning> {
    let mut before_comment = line.chars().take_while(|c| *c != '#');
    let space = before_comment.find(|c| c.is_whitespace() && !c.is_ascii())?;
    let code = u32::from(space);
    let warning = format!(
        "the line contains a special space character (U+{code:04X}); replace it with a regular space"
    );
    Some((number, warning))
}

/// Decodes the file. Some Windows editors save UTF-16 with a byte order mark.
fn decode_text(bytes: &[u8]) -> Result<String, YamlError> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid_lines = text
            .lines()
            .take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER));
        return Err(syntax_error(
            valid_lines.count() + 1,
            format!("the text is not in {}", encoding.name()),
        ));
    }
    let is_text =
        |line: &str| !line.contains(|c: char| c.is_control() && !"\t\r\n\u{85}".contains(c));
    match text.lines().position(|line| !is_text(line)) {
        Some(line) => Err(syntax_error(line + 1, "control characters are not allowed")),
        None => Ok(text.into_owned()),
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Value>,
    lines: HashMap<String, usize>,
    unquoted: HashMap<String, String>,
    warnings: &'a mut Vec<YamlWarning>,
    /// The line number of the most recent parser event.
    line: usize,
    value_count: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>, YamlError> {
        match self.parser.next() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => Err(syntax_error(error.marker().line(), error.info())),
            None => Ok(Event::StreamEnd),
        }
    }

    /// Warns if the file has a second YAML document. Like etcd, node-bin reads only the first document and tolerates
    /// errors in the next one.
    fn warn_on_second_document(&mut self) {
        if !matches!(self.next(), Ok(Event::DocumentStart(_))) {
            return;
        }
        let line = self.line;
        if !matches!(self.next(), Ok(Event::Scalar(text, ..)) if parse_plain_scalar(&text).is_null())
        {
            let warning =
                "a second YAML document starts here and is ignored; remove the `---` line";
            self.warnings.push((line, warning.into()));
        }
    }

    /// Reads the value that starts with this event. `path` is the key that it belongs to.
    fn value(&mut self, event: Event<'a>, depth: usize, path: &str) -> Result<Value, YamlError> {
        self.count(1)?;
        if depth > MAX_DEPTH {
            return Err(YamlError::TooDeep);
        }
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_plain = style == ScalarStyle::Plain;
                (self.scalar(tag.as_deref(), &text, is_plain)?, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                let mut list = Vec::new();
                loop {
                    match self.next()? {
                        Event::SequenceEnd => break,
                        event => list.push(self.value(event, depth + 1, path)?),
                    }
                }
                (Value::Array(list), anchor)
            }
            Event::MappingStart(anchor, _) => (self.mapping(depth, path)?, anchor),
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).cloned();
                let value = value.ok_or_else(|| syntax_error(self.line, "unknown alias"))?;
                self.count(size(&value))?;
                (value, 0)
            }
            _ => return Err(syntax_error(self.line, "a value is missing")),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(value)
    }

    fn scalar(&self, tag: Option<&Tag>, text: &str, is_plain: bool) -> Result<Value, YamlError> {
        match tag {
            None if is_plain => Ok(parse_plain_scalar(text)),
            Some(tag) if tag.is_yaml_core_schema() && tag.suffix != "str" => {
                match parse_plain_scalar(text) {
                    Value::String(_) => {
                        let name = &tag.suffix;
                        Err(syntax_error(
                            self.line,
                            format!("{} is not of type {name}", quoted(text)),
                        ))
                    }
                    value => Ok(value),
                }
            }
            _ => Ok(text.into()),
        }
    }

    fn mapping(&mut self, depth: usize, path: &str) -> Result<Value, YamlError> {
        let mut map = Map::new();
        // Track the line of each key to detect duplicates. Keys from a YAML merge (`<<`) are not tracked, because
        // overriding them is not a mistake.
        let mut key_lines = HashMap::new();
        loop {
            let (key, is_plain) = match self.next()? {
                Event::MappingEnd => return Ok(Value::Object(map)),
                Event::Scalar(text, style, ..) => (text.into_owned(), style == ScalarStyle::Plain),
                _ => return Err(syntax_error(self.line, "a key is not a string")),
            };
            if is_plain && parse_plain_scalar(&key).is_null() {
                return Err(syntax_error(self.line, "a key is missing"));
            }
            let child_path = key_path(path, &key);
            self.count(child_path.len() / BYTES_PER_VALUE)?;
            self.lines.insert(child_path.clone(), self.line);
            if let Some(earlier_line) = key_lines.insert(key.clone(), self.line)
                && key != "<<"
            {
                let line = self.line;
                let warning =
                    format!("{key} has no effect, because it is set again on line {line}");
                self.warnings.push((earlier_line, warning));
            }
            let event = self.next()?;
            match &event {
                Event::Scalar(text, ScalarStyle::Plain, _, None) => {
                    self.unquoted.insert(child_path.clone(), text.to_string())
                }
                _ => self.unquoted.remove(&child_path),
            };
            match self.value(event, depth + 1, &child_path)? {
                Value::Object(merged) if is_plain && key == "<<" => map.extend(merged),
                value => {
                    map.insert(key, value);
                }
            }
        }
    }

    fn count(&mut self, values: usize) -> Result<(), YamlError> {
        self.value_count = self.value_count.saturating_add(values);
        if self.value_count > MAX_VALUES {
            Err(YamlError::TooManyValues)
        } else {
            Ok(())
        }
    }
}

fn size(value: &Value) -> usize {
    match value {
        Value::Array(list) => 1 + list.iter().map(size).sum::<usize>(),
        Value::Object(map) => {
            let entry = |(key, value): (&String, _)| key.len() / BYTES_PER_VALUE + size(value);
            1 + map.iter().map(entry).sum::<usize>()
        }
        Value::String(text) => 1 + text.len() / BYTES_PER_VALUE,
        _ => 1,
    }
}

/// Returns the qualified name of a key in the section `path`, as used in [`Document::lines`].
pub(crate) fn key_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.into()
    } else {
        format!("{path}.{key}")
    }
}

/// Converts an unquoted scalar by the rules of YAML 1.1, as etcd's configuration files use them.
fn parse_plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "y" | "Y" | "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            return Value::Bool(true);
        }
        "n" | "N" | "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            return Value::Bool(false);
        }
        _ => {}
    }
    let number = if text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        parse_number(&text.replace('_', ""))
    } else {
        None
    };
    number.map_or_else(|| Value::String(text.into()), Value::Number)
}

fn parse_number(text: &str) -> Option<Number> {
    if let Some(number) = parse_integer(text) {
        return Some(number);
    }
    let is_decimal = text
        .bytes()
        .all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b));
    let float: f64 = text.parse().ok().filter(|_| is_decimal)?;
    // 8.589934592e+09 also counts as an integer.
    parse_integer(&float.to_string()).or_else(|| Number::from_f64(float))
}

fn parse_integer(text: &str) -> Option<Number> {
    match value::parse(Kind::Int, text).or_else(|_| value::parse(Kind::Uint, text)) {
        Ok(Value::Number(number)) => Some(number),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(bytes: &[u8]) -> Result<Document, YamlError> {
        super::parse(bytes, &mut Vec::new())
    }

    fn read(text: &str) -> Result<Value, YamlError> {
        parse(text.as_bytes()).map(|document| document.value)
    }

    #[test]
    fn parses_the_syntax_used_in_configuration_files() {
        let text = "# a comment\nname: 'foo'\ndata-dir: /var/lib/etcd\nheartbeat-interval: 100\npre-vote: yes\n\
                    wal-dir:\nquota-backend-bytes: -1\nlog-outputs: [stderr, \"x\"]\nx: 1.5\ny: 0x10\n\
                    peer-transport-security:\n  cert-file: a:b\n  client-cert-auth: false\nz: \"5\"\nv: 3.6.1\n";
        let value = json!({
            "name": "foo", "data-dir": "/var/lib/etcd", "heartbeat-interval": 100, "pre-vote": true, "wal-dir": null,
            "quota-backend-bytes": -1, "log-outputs": ["stderr", "x"], "x": 1.5, "y": 16,
            "peer-transport-security": {"cert-file": "a:b", "client-cert-auth": false}, "z": "5", "v": "3.6.1",
        });
        let document = parse(text.as_bytes()).unwrap();
        assert_eq!(document.value, value);
        let lines = ["name", "wal-dir", "peer-transport-security.cert-file"];
        assert_eq!(lines.map(|key| document.lines[key]), [2, 6, 12]);
        assert_eq!(
            read("{\"name\": \"json\", \"n\": 5}"),
            Ok(json!({"name": "json", "n": 5}))
        );
        assert_eq!(read(""), Ok(Value::Null));
        assert_eq!(
            read("a: &x [1, 2]\nb: *x"),
            Ok(json!({"a": [1, 2], "b": [1, 2]}))
        );
        assert_eq!(
            read("x: &x {a: 1}\n<<: *x"),
            Ok(json!({"x": {"a": 1}, "a": 1}))
        );
        assert_eq!(
            read("a:\t1\t# tabs\n---\n[ of the next document"),
            Ok(json!({"a": 1}))
        );
    }

    #[test]
    fn parses_every_number_format_that_etcd_accepts() {
        for text in [
            "8589934592",
            "8_589_934_592",
            "8.589934592e+09",
            "8589934592.0",
            "!!int \"8589934592\"",
        ] {
            assert_eq!(read(text), Ok(json!(8_589_934_592_u64)), "{text}");
        }
        assert_eq!(
            read("[010, 0b11, 1e4, 09, +5]"),
            Ok(json!([8, 3, 10_000, 9, 5]))
        );
        for text in ["1.2.3", "1:30", "_1", "8GB", "+", ".", "2026-12-22"] {
            assert_eq!(read(text), Ok(json!(text)), "{text}");
        }
    }

    #[test]
    fn windows_encodings_are_read() {
        let text = "\u{feff}name: Zürich\r\nx: 1\r\n";
        let utf16_le: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let utf16_be: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &utf16_le, &utf16_be] {
            let document = parse(bytes).unwrap();
            assert_eq!(document.value, json!({"name": "Zürich", "x": 1}));
        }
    }

    #[test]
    fn errors_have_a_line_number() {
        for text in [
            "name: foo\nfoo: bar\n\tx: y",
            "a: 1\nb: *nobody",
            "a: 1\n\nnull: x",
            "a: 1\nb: !!int x",
        ] {
            assert!(
                read(text).unwrap_err().to_string().contains("line "),
                "{text}"
            );
        }
        assert!(read("a: [1, 2").is_err());
        assert!(parse(b"a: \xff").is_err() && parse(b"\xff\xfea").is_err());
    }

    #[test]
    fn the_expansion_of_aliases_is_limited() {
        let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for i in 1..12 {
            let aliases = vec![format!("*a{}", i - 1); 10].join(", ");
            text += &format!("a{i}: &a{i} [{aliases}]\n");
        }
        assert_eq!(read(&text), Err(YamlError::TooManyValues));
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        assert!(read(&deep).is_err());
    }

    #[test]
    fn copies_of_long_strings_count_toward_the_value_limit() {
        let long_string = "x".repeat(100_000);
        let aliases = "*a,".repeat(1000);
        for text in [
            format!("[&a {long_string}, {aliases}]"),
            format!("[&a {{? {long_string} : 1}}, {aliases}]"),
            format!("? {long_string}\n: {{{}}}", "k: 1,".repeat(1000)),
        ] {
            assert_eq!(read(&text).err(), Some(YamlError::TooManyValues));
        }
    }
}
