//! Explains a wrong number of positional arguments.

use std::ops::RangeInclusive;

use bytes::Bytes;
use node_cli::quotes::for_shell;

/// Returns the error message for the command `name`, whose arguments are described by `usage` and `arity`.
pub(crate) fn error_message(
    name: &str,
    usage: &str,
    arity: &RangeInclusive<usize>,
    args: &[Bytes],
) -> String {
    if *arity == (0..=1) {
        return format!("{name} takes at most one argument: {usage}");
    }
    let quote = |arg: &Bytes| for_shell(&String::from_utf8_lossy(arg));
    let Some(surplus) = args.get(*arity.end()).map(quote) else {
        return format!("{name} needs {usage}");
    };
    let url = args
        .iter()
        .find(|arg| arg.windows(3).any(|part| part == b"://"));
    match (name, url.map(quote)) {
        ("undelete", _) => {
            format!("unexpected argument {surplus}; did you mean `--prefix {surplus}`?")
        }
        ("member add" | "member update", Some(url)) => {
            format!("unexpected argument {url}; did you mean `--peer-urls={url}`?")
        }
        _ if usage.is_empty() => {
            format!("unexpected argument {surplus}; {name} takes no arguments")
        }
        // The surplus argument is not shown here, because it could be a password or a value.
        _ => format!("too many arguments; {name} takes {usage}"),
    }
}
