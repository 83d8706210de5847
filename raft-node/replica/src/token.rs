//! Idempotency tokens, by which a retried command applies once. They do the job of client sessions (Raft thesis, §6.3).
//!
//! Invariant: which tokens are remembered depends only on the log, so all members apply the same commands.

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

/// The cluster remembers the tokens of this many commands, the last ones that had a token.
pub const TOKENS_KEPT: usize = 100_000;

/// Size of the outputs that are kept with the tokens. Beyond it, the oldest outputs are dropped; their tokens stay.
const OUTPUT_BYTES_MAX: usize = 32 << 20;

/// Names one command, so that it applies once however often it is [proposed](crate::Replica::propose_once).
///
/// A token from [`Replica::token`](crate::Replica::token) knows its age. Once the cluster may have
/// [forgotten](TOKENS_KEPT) it, it is refused, so its command never applies twice. A token from a number, such as the id
/// of a client's request, has no age: a retry after so many other tokens applies again.
///
/// As text, a token can go to a client or into a file.
///
/// ```
/// # use raft_node_replica::Token;
/// let token = Token::from(0x7f3a_u128);
/// assert_eq!(token.to_string().parse(), Ok(token));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    pub(crate) key: u128,
    /// An index that was committed before the token existed.
    pub(crate) born: u64,
}

impl From<u128> for Token {
    fn from(key: u128) -> Self {
        Token {
            key,
            born: u64::MAX,
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.key, self.born)
    }
}

/// The text is not that of a [`Token`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a token is two hexadecimal numbers with a hyphen between them")]
pub struct InvalidToken;

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let (key, born) = text.split_once('-').ok_or(InvalidToken)?;
        Ok(Token {
            key: u128::from_str_radix(key, 16).map_err(|_| InvalidToken)?,
            born: u64::from_str_radix(born, 16).map_err(|_| InvalidToken)?,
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
        let (high, low) = ((token.key >> 64) as u64, token.key as u64);
        // One that does not fit must not push all others out.
        let output = output.filter(|output| output.len() <= OUTPUT_BYTES_MAX / 8);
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

/// What the cluster knows of a token.
#[derive(Debug, PartialEq, Eq)]
enum TokenStatus<'a> {
    Never,
    /// With the encoded output, if it is kept.
    Before(Option<&'a [u8]>),
    /// Tokens of its age were forgotten.
    Unknown,
}

/// The used tokens.
#[derive(Default)]
pub(crate) struct Tokens {
    /// The oldest comes first.
    used: VecDeque<UsedToken>,
    /// For each key, the number of tokens that were added before it.
    numbers: HashMap<u128, usize>,
    /// The number of the oldest token.
    first: usize,
    /// The tokens below this number have lost their outputs.
    first_output: usize,
    output_bytes: usize,
    /// The index of the last command whose token is forgotten.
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

    /// Runs the command at `index`, unless its token was used. `run` has no output if the state has the command already.
    pub(crate) fn once<O: Codec>(
        &mut self,
        token: Option<Token>,
        index: u64,
        run: impl FnOnce() -> io::Result<Option<O>>,
    ) -> io::Result<Result<Option<O>, ErrorKind>> {
        let Some(token) = token else {
            return run().map(Ok);
        };
        Ok(match self.seen(token) {
            TokenStatus::Unknown => Err(ErrorKind::TokenExpired),
            TokenStatus::Before(kept) => {
                let output = kept.and_then(|kept| decode_all(kept).ok());
                output.map(Some).ok_or(ErrorKind::OutputLost)
            }
            TokenStatus::Never => {
                let (output, mut kept) = (run()?, Vec::new());
                let is_encoded = output
                    .as_ref()
                    .is_some_and(|output| output.encode(&mut kept).is_ok());
                let kept = is_encoded.then(|| Bytes::from(kept.into_boxed_slice()));
                self.add(UsedToken::new(token, index, kept));
                Ok(output)
            }
        })
    }

    fn seen(&self, token: Token) -> TokenStatus<'_> {
        match self.numbers.get(&token.key) {
            Some(number) => TokenStatus::Before(self.used[number - self.first].output.as_deref()),
            // A command comes after the birth of its token. So a token from the horizon on was never forgotten.
            None if token.born < self.horizon => TokenStatus::Unknown,
            None => TokenStatus::Never,
        }
    }

    /// Adds a token that was never [seen](Tokens::seen).
    fn add(&mut self, used: UsedToken) {
        let bytes = |output: Option<&Bytes>| output.map_or(0, Bytes::len);
        self.output_bytes += bytes(used.output.as_ref());
        self.numbers
            .insert(used.key(), self.first + self.used.len());
        self.used.push_back(used);
        if self.used.len() > TOKENS_KEPT
            && let Some(oldest) = self.used.pop_front()
        {
            self.numbers.remove(&oldest.key());
            self.output_bytes -= bytes(oldest.output.as_ref());
            (self.first, self.horizon) = (self.first + 1, oldest.index);
            self.first_output = self.first_output.max(self.first);
        }
        while self.output_bytes > OUTPUT_BYTES_MAX {
            let dropped = self.used[self.first_output - self.first].output.take();
            self.output_bytes -= bytes(dropped.as_ref());
            self.first_output += 1;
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
            born: index - 1,
        }
    }

    #[test]
    fn a_forgotten_token_is_never_taken_for_a_new_one() {
        let mut tokens = Tokens::default();
        let last = TOKENS_KEPT as u64 + 2;
        for index in 1..=last {
            assert_eq!(tokens.seen(token(index)), TokenStatus::Never);
            tokens.add(UsedToken::new(
                token(index),
                index,
                Some(Bytes::from_static(b"out")),
            ));
        }
        assert_eq!(tokens.seen(token(2)), TokenStatus::Unknown);
        assert_eq!(tokens.seen(token(3)), TokenStatus::Before(Some(b"out")));
        assert_eq!(tokens.seen(Token { key: 7, born: 2 }), TokenStatus::Never);
        assert_eq!(tokens.seen(Token::from(token(2).key)), TokenStatus::Never);
        let (used, horizon) = tokens.to_parts();
        assert_eq!((used.len(), horizon), (TOKENS_KEPT, 2));
    }

    #[test]
    fn large_outputs_are_dropped_and_their_tokens_stay() {
        let large = Bytes::from(vec![0; OUTPUT_BYTES_MAX / 8 + 1]);
        let mut tokens = Tokens::default();
        for index in 1..=9 {
            tokens.add(UsedToken::new(token(index), index, Some(large.slice(1..))));
        }
        tokens.add(UsedToken::new(token(10), 10, Some(large)));
        let (used, horizon) = tokens.to_parts();
        let tokens = Tokens::from_parts(used, horizon);
        for index in 1..=10 {
            let is_lost = tokens.seen(token(index)) == TokenStatus::Before(None);
            assert_eq!(is_lost, index == 1 || index == 10, "{index}");
        }
    }
}
