//! Warnings on the standard error, which scripts do not parse.

/// Says that an option has no effect.
pub(crate) fn no_effect(name: &str, reason: &str) {
    eprintln!("Warning: --{name} has no effect: {reason}");
}
