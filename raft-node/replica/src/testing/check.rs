//! Checks that a restored state behaves like the original.

use std::fmt::Debug;

use crate::{
    codec::{Codec, decode_all},
    state::Replicated,
};

/// Checks that `restore(snapshot(state))` behaves like `state`. A restored copy is made before each command, and every
/// copy must produce the same outputs as the original for all later commands. For a thorough check, implement
/// [`state_hash`](Replicated::state_hash), or finish with commands whose outputs reveal the entire state.
///
/// This also detects a nondeterministic `apply`, and commands or outputs that do not survive encoding and decoding. The
/// running time is quadratic in the number of commands. The error describes the difference that was found.
///
/// ```
/// # use std::io::{self, Read, Write};
/// use raft_node_replica::{Codec, Replicated, testing::check_snapshots};
///
/// #[derive(Default)]
/// struct Tickets { sold: u64 }
///
/// impl Replicated for Tickets {
///     type Command = ();
///     type Output = u64;
///     fn apply(&mut self, (): ()) -> u64 { self.sold += 1; self.sold }
///     // The bug: the number is not saved.
///     fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> { Ok(()) }
///     fn restore(_: &mut dyn Read) -> io::Result<Self> { Ok(Tickets::default()) }
/// }
///
/// assert_eq!(
///     check_snapshots(Tickets::default(), [(), ()]).unwrap_err(),
///     "command 1 gives 2, but 1 in a state that was restored before command 1",
/// );
/// ```
pub fn check_snapshots<S>(
    mut state: S,
    commands: impl IntoIterator<Item = S::Command>,
) -> Result<(), String>
where
    S: Replicated<Output: PartialEq + Debug>,
{
    let mut copies = vec![restored_copy(&state, 0)?];
    for (number, command) in commands.into_iter().enumerate() {
        let codec_error = |error| {
            format!("command {number} or its output cannot be encoded and decoded: {error}")
        };
        let mut outputs = Vec::new();
        for copy in &mut copies {
            outputs.push(copy.apply(round_trip(&command).map_err(codec_error)?));
        }
        let expected = state.apply(command);
        if let Some((restored_before, other)) = outputs
            .iter()
            .enumerate()
            .find(|(_, output)| **output != expected)
        {
            return Err(format!(
                "command {number} gives {expected:?}, but {other:?} in a state that was restored before command {restored_before}"
            ));
        }
        if let Some(restored_before) = copies
            .iter()
            .position(|copy| copy.state_hash() != state.state_hash())
        {
            return Err(format!(
                "command {number} leaves another hash in a state that was restored before command {restored_before}"
            ));
        }
        let decoded = round_trip(&expected).map_err(codec_error)?;
        if decoded != expected {
            return Err(format!(
                "the output {expected:?} of command {number} is decoded as {decoded:?}"
            ));
        }
        copies.push(restored_copy(&state, number + 1)?);
    }
    Ok(())
}

fn restored_copy<S: Replicated>(state: &S, command_count: usize) -> Result<S, String> {
    let format_error =
        |method, error| format!("`{method}` fails after {command_count} commands: {error}");
    let mut bytes = Vec::new();
    state
        .snapshot(&mut bytes)
        .map_err(|error| format_error("snapshot", error))?;
    S::restore(&mut &bytes[..]).map_err(|error| format_error("restore", error))
}

fn round_trip<T: Codec>(value: &T) -> std::io::Result<T> {
    let mut bytes = Vec::new();
    value.encode(&mut bytes)?;
    decode_all(&bytes)
}
