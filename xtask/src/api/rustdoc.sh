#!/bin/sh
# Runs rustdoc so that it writes JSON, which a stable release does only with this variable. Cargo must not see the
# variable: build scripts watch it, so all dependencies would be built again.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json --document-hidden-items --cap-lints allow
