//! Runs the target named by the `FUZZ_TARGET` environment variable. All targets share one binary, so it is built and
//! linked only once.
#![no_main]

use std::{env, sync::LazyLock};

static NAME: LazyLock<String> = LazyLock::new(|| env::var("FUZZ_TARGET").unwrap_or_default());

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz::targets::run(&NAME, data));
