//! The fuzz targets and their seeds.
//!
//! This package is outside the workspace, because fuzzing instruments every dependency.
//! `cargo xtask fuzz` runs it. The tests of the `workflows` package include these files and run all seeds.

pub mod seeds;
pub mod targets;
