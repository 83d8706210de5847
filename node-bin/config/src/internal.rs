//! Exposes the configuration parsers to the fuzz targets. This API may change in any release.

use std::fmt::Debug;

use crate::{command_line, file, lenient};

/// Parses the contents of a configuration file. Unlike `load`, this performs no file I/O or name resolution.
pub fn parse_file(bytes: &[u8]) -> Result<impl Debug + PartialEq + use<>, String> {
    file::parse("file", bytes).map_err(|error| error.to_string())
}

/// Whether the flags and their values are syntactically valid.
pub fn accepts_flags(args: &[String]) -> bool {
    command_line::parse(args).is_ok()
}

/// Parses a size such as `1.5GiB` into bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    lenient::size(text)
}
