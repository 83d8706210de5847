//! Warnings, printed to standard error so that they do not affect the output that scripts parse.

/// Warns that an option has no effect.
pub fn no_effect(name: &str, reason: &str) {
    eprintln!("Warning: --{name} has no effect: {reason}");
}
