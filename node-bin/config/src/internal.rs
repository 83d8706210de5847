//! The entry point to the parser of configuration files, for the fuzz targets. It may change in any version.

use std::fmt::Debug;

use crate::file;

/// What a configuration file contains, or its error. Unlike `load`, this reads no file and resolves no name.
pub fn parse_file(bytes: &[u8]) -> Result<impl Debug + PartialEq + use<>, String> {
    file::parse("file", bytes).map_err(|error| error.to_string())
}
