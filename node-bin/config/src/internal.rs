//! Exposes the configuration file parser to the fuzz targets. This API may change in any release.

use std::fmt::Debug;

use crate::file;

/// Parses the contents of a configuration file. Unlike `load`, this performs no file I/O or name resolution.
pub fn parse_file(bytes: &[u8]) -> Result<impl Debug + PartialEq + use<>, String> {
    file::parse("file", bytes).map_err(|error| error.to_string())
}
