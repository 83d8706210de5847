//! Idempotency tokens, which ensure that a retried command is applied only once. They serve the same purpose as client
//! sessions (Raft thesis, §6.3).
//!
//! Invariant: the set of remembered tokens depends only on the log, so all members apply the same commands.

use std::{
    collections::{HashMap, VecDeque},
    fmt, io,
    str::FromStr,
};

use bytes::Bytes;

use crate::{
    codec::{Codec, decode_all},
    error::ErrorKind,
};

/// The number of most recently used tokens that the cluster remembers.
pub const MAX_RETAINED_TOKENS: usize = 100_000;

/// Maximum total size of the outputs retained with tokens. If exceeded, the oldest outputs are dropped, but their
/// tokens are kept.
const MAX_OUTPUT_BYTES: usize = 32 << 20;

/// Identifies a command, so that it is applied only once no matter how often it is
/// [proposed](crate::Replica::propose_once).
///
/// A token from [`Replica::token`](crate::Replica::token) records when it was created. It is rejected once it is so old
/// that the cluster may have [forgotten](MAX_RETAINED_TOKENS) it, so its command is never applied twice. A token created from a
/// number, such as a client's request ID, does not record when it was created. If such a token is retried after the
/// cluster has forgotten it, the command is applied again.
///
/// A token can be converted to and from a string, so you can send it to a client or store it in a file.
///
/// ```
/// # use raft_node_replica::Token;
/// let token = Token::from(0x7f3a_u128);
/// assert_eq!(token.to_string().parse(), Ok(token));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    pub(crate) key: u128,
    /// An index that was already committed when the token was created.
    pub(crate) created_index: u64,
}

impl From<u128> for Token {
    fn from(key: u128) -> Self {
        Token {
            key,
            created_index: u64::MAX,
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.key, self.created_index)
    }
}

/// The error returned when a string is not a valid [`Token`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid token: expected two hexadecimal numbers separated by a hyphen")]
pub struct InvalidToken;

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let (key, created_index) = text.split_once('-').ok_or(InvalidToken)?;
        Ok(Token {
            key: u128::from_str_radix(key, 16).map_err(|_| InvalidToken)?,
            created_index: u64::from_str_radix(created_index, 16).map_err(|_| InvalidToken)?,
        })
    }
}

/// A token whose command was applied.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct UsedToken {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", optional, tag = "4")]
    output: Option<Bytes>,
}

impl UsedToken {
    pub(crate) fn new(token: Token, index: u64, output: Option<Bytes>) -> UsedToken {
        let high = (token.key >> 64) as u64;
        let low = token.key as u64;
        // An oversized output must not evict all the others.
        let output = output.filter(|output| output.len() <= MAX_OUTPUT_BYTES / 8);
        UsedToken {
            high,
            low,
            index,
            output,
        }
    }

    fn key(&self) -> u128 {
        u128::from(self.high) << 64 | u128::from(self.low)
    }
}

/// What the cluster knows about a token.
#[derive(Debug, PartialEq, Eq)]
enum TokenStatus<'a> {
    Unused,
    /// The token was used before. Holds the encoded output, if it was retained.
    Used(Option<&'a [u8]>),
    /// The token is old enough that it may have been forgotten.
    Unknown,
}

/// The table of used tokens.
#[derive(Default)]
pub(crate) struct Tokens {
    /// Ordered from oldest to newest.
    used: VecDeque<UsedToken>,
    /// Each token's sequence number, which is the number of tokens added before it.
    sequence_numbers: HashMap<u128, usize>,
    /// Sequence number of the oldest token.
    first_sequence: usize,
    /// Tokens with a lower sequence number no longer have their outputs.
    first_output_sequence: usize,
    output_bytes: usize,
    /// Log index of the last command whose token was forgotten.
    horizon: u64,
}

impl Tokens {
    pub(crate) fn from_parts(used: Vec<UsedToken>, horizon: u64) -> Tokens {
        let mut tokens = Tokens {
            horizon,
            ..Tokens::default()
        };
        used.into_iter().for_each(|used| tokens.add(used));
        tokens
    }

    pub(crate) fn to_parts(&self) -> (Vec<UsedToken>, u64) {
        (self.used.iter().cloned().collect(), self.horizon)
    }

    /// Runs the command at `index`, unless its token was already used. `run` returns no output if the state already
    /// contains the command.
    pub(crate) fn apply_once<O: Codec>(
        &mut self,
        token: Option<Token>,
        index: u64,
        run: impl FnOnce() -> io::Result<Option<O>>,
    ) -> io::Result<Result<Option<O>, ErrorKind>> {
        let Some(token) = token else {
            return run().map(Ok);
        };
        Ok(match self.status(token) {
            TokenStatus::Unknown => Err(ErrorKind::TokenExpired),
            TokenStatus::Used(retained) => {
                let output = retained.and_then(|bytes| decode_all(bytes).ok());
                output.map(Some).ok_or(ErrorKind::OutputLost)
            }
            TokenStatus::Unused => {
                let output = run()?;
                let mut encoded = Vec::new();
                let is_encoded = output
                    .as_ref()
                    .is_some_and(|output| output.encode(&mut encoded).is_ok());
                let retained = is_encoded.then(|| Bytes::from(encoded.into_boxed_slice()));
                self.add(UsedToken::new(token, index, retained));
                Ok(output)
            }
        })
    }

    fn status(&self, token: Token) -> TokenStatus<'_> {
        match self.sequence_numbers.get(&token.key) {
            Some(number) => {
                TokenStatus::Used(self.used[number - self.first_sequence].output.as_deref())
            }
            // A command's index is always greater than its token's `created_index`. A token with `created_index >=
            // horizon` therefore cannot be one of the evicted tokens.
            None if token.created_index < self.horizon => TokenStatus::Unknown,
            None => TokenStatus::Unused,
        }
    }

    /// Adds a token that has not been [used](Tokens::status) before.
    fn add(&mut self, used_token: UsedToken) {
        let output_len = |output: Option<&Bytes>| output.map_or(0, Bytes::len);
        self.output_bytes += output_len(used_token.output.as_ref());
        self.sequence_numbers
            .insert(used_token.key(), self.first_sequence + self.used.len());
        self.used.push_back(used_token);
        if self.used.len() > MAX_RETAINED_TOKENS
            && let Some(oldest) = self.used.pop_front()
        {
            self.sequence_numbers.remove(&oldest.key());
            self.output_bytes -= output_len(oldest.output.as_ref());
            self.first_sequence += 1;
            self.horizon = oldest.index;
            self.first_output_sequence = self.first_output_sequence.max(self.first_sequence);
        }
        while self.output_bytes > MAX_OUTPUT_BYTES {
            let dropped = self.used[self.first_output_sequence - self.first_sequence]
                .output
                .take();
            self.output_bytes -= output_len(dropped.as_ref());
            self.first_output_sequence += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The token of the command at `index`.
    fn token(index: u64) -> Token {
        Token {
            key: u128::from(index) << 60,
            created_index: index - 1,
        }
    }

    #[test]
    fn an_evicted_token_is_never_mistaken_for_a_new_one() {
        let mut tokens = Tokens::default();
        let last = MAX_RETAINED_TOKENS as u64 + 2;
        for index in 1..=last {
            assert_eq!(tokens.status(token(index)), TokenStatus::Unused);
            tokens.add(UsedToken::new(
                token(index),
                index,
                Some(Bytes::from_static(b"out")),
            ));
        }
        assert_eq!(tokens.status(token(2)), TokenStatus::Unknown);
        assert_eq!(tokens.status(token(3)), TokenStatus::Used(Some(b"out")));
        assert_eq!(
            tokens.status(Token {
                key: 7,
                created_index: 2
            }),
            TokenStatus::Unused
        );
        assert_eq!(
            tokens.status(Token::from(token(2).key)),
            TokenStatus::Unused
        );
        let (used, horizon) = tokens.to_parts();
        assert_eq!((used.len(), horizon), (MAX_RETAINED_TOKENS, 2));
    }

    #[test]
    fn large_outputs_are_dropped_but_their_tokens_are_retained() {
        let large = Bytes::from(vec![0; MAX_OUTPUT_BYTES / 8 + 1]);
        let mut tokens = Tokens::default();
        for index in 1..=9 {
            tokens.add(UsedToken::new(token(index), index, Some(large.slice(1..))));
        }
        tokens.add(UsedToken::new(token(10), 10, Some(large)));
        let (used, horizon) = tokens.to_parts();
        let tokens = Tokens::from_parts(used, horizon);
        for index in 1..=10 {
            let is_lost = tokens.status(token(index)) == TokenStatus::Used(None);
            assert_eq!(is_lost, index == 1 || index == 10, "{index}");
        }
    }
}
