//! Simple tokens. A token consists of sixteen random letters, a dot, and the Raft index preceding the login. Every
//! member stores the token when it applies the login entry (etcd: server/auth/simple_token.go).
//!
//! Invariant: a token becomes invalid when it has not been used on this member for its TTL, when its user is deleted or
//! changes password, and when authentication is disabled.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::RwLock;
use rand::{RngExt, distr::Alphabetic};

/// The token TTL if `--auth-token-ttl` is 0.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// Number of random letters before the dot.
const PREFIX_LETTERS: usize = 16;

/// Maximum number of stored tokens, at about 200 bytes each. When the limit is reached, one eighth of the tokens is
/// evicted, starting with those closest to expiry.
const MAX_TOKENS: usize = 1 << 20;

/// Minimum number of tokens before expired ones are swept.
const MIN_SWEEP: usize = 1024;

/// The tokens that this member accepts.
pub struct SimpleTokens {
    created_at: Instant,
    ttl: Duration,
    tokens_max: usize,
    tokens: RwLock<TokenTable>,
}

#[derive(Default)]
struct TokenTable {
    by_token: HashMap<Bytes, Token>,
    /// Number of tokens that remained after the last sweep.
    len_after_sweep: usize,
}

struct Token {
    user: Bytes,
    /// The expiry time, in milliseconds since `created_at`.
    expires_at_ms: AtomicU64,
}

impl SimpleTokens {
    /// Creates an empty token store. `ttl` is `--auth-token-ttl`.
    pub fn new(ttl: Duration, now: Instant) -> SimpleTokens {
        SimpleTokens {
            created_at: now,
            ttl: if ttl.is_zero() { DEFAULT_TTL } else { ttl },
            tokens_max: MAX_TOKENS,
            tokens: RwLock::default(),
        }
    }

    /// Generates the random prefix of a new token.
    pub fn prefix() -> Bytes {
        let letters = rand::rng().sample_iter(Alphabetic);
        letters.take(PREFIX_LETTERS).collect()
    }

    /// Stores a token.
    pub fn add(&self, text: Bytes, user: Bytes, now: Instant) {
        let expires_at_ms = AtomicU64::new(self.expiry_ms(now));
        let mut tokens = self.tokens.write();
        if tokens.by_token.len() >= MIN_SWEEP.max(2 * tokens.len_after_sweep) {
            tokens.sweep(self.elapsed_ms(now));
        }
        if tokens.by_token.len() >= self.tokens_max {
            tokens.evict_oldest();
        }
        tokens.by_token.insert(
            text,
            Token {
                user,
                expires_at_ms,
            },
        );
    }

    /// Returns the user that a token belongs to. Each use resets the token's TTL.
    pub fn user_of(&self, text: &[u8], now: Instant) -> Option<Bytes> {
        let tokens = self.tokens.read();
        let token = tokens.by_token.get(text)?;
        if token.expires_at_ms.load(Relaxed) <= self.elapsed_ms(now) {
            return None;
        }
        token.expires_at_ms.store(self.expiry_ms(now), Relaxed);
        Some(token.user.clone())
    }

    /// Removes the tokens of a user.
    pub fn revoke(&self, user: &[u8]) {
        let mut tokens = self.tokens.write();
        tokens.by_token.retain(|_, token| token.user != user);
    }

    /// Removes all tokens.
    pub fn revoke_all(&self) {
        *self.tokens.write() = TokenTable::default();
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.created_at).as_millis() as u64
    }

    fn expiry_ms(&self, now: Instant) -> u64 {
        self.elapsed_ms(now) + self.ttl.as_millis() as u64
    }
}

impl TokenTable {
    fn sweep(&mut self, now_ms: u64) {
        self.by_token
            .retain(|_, token| token.expires_at_ms.load(Relaxed) > now_ms);
        self.len_after_sweep = self.by_token.len();
    }

    fn evict_oldest(&mut self) {
        let expiries = self
            .by_token
            .values()
            .map(|token| token.expires_at_ms.load(Relaxed));
        let mut expiries: Vec<u64> = expiries.collect();
        let cutoff_index = expiries.len() / 8;
        let (_, cutoff_ms, _) = expiries.select_nth_unstable(cutoff_index);
        let cutoff_ms = *cutoff_ms;
        self.sweep(cutoff_ms);
    }
}

/// Parses the Raft index in a token. Once a member has applied an entry beyond that index, it has stored the token.
pub fn index_of(text: &[u8]) -> Option<u64> {
    let (_, index) = std::str::from_utf8(text).ok()?.split_once('.')?;
    let is_numeric = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    index.parse().ok().filter(|_| is_numeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn each_use_extends_a_token() {
        let start = Instant::now();
        let tokens = SimpleTokens::new(TTL, start);
        tokens.add("a.1".into(), "ann".into(), start);
        tokens.add("b.2".into(), "bob".into(), start);
        assert_eq!(tokens.user_of(b"a.1", start + seconds(9)).unwrap(), "ann");
        assert_eq!(tokens.user_of(b"b.2", start + seconds(10)), None);
        assert_eq!(tokens.user_of(b"a.1", start + seconds(18)).unwrap(), "ann");
        assert_eq!(tokens.user_of(b"a.1", start + seconds(28)), None);
        assert_eq!(tokens.user_of(b"a.2", start), None);
    }

    #[test]
    fn the_default_ttl_is_five_minutes() {
        let start = Instant::now();
        let tokens = SimpleTokens::new(Duration::ZERO, start);
        tokens.add("a.1".into(), "ann".into(), start);
        assert!(tokens.user_of(b"a.1", start + seconds(299)).is_some());
        assert!(tokens.user_of(b"a.1", start + seconds(599)).is_none());
    }

    #[test]
    fn tokens_are_revoked_by_user_or_all_at_once() {
        let now = Instant::now();
        let tokens = SimpleTokens::new(TTL, now);
        for (text, user) in [("a.1", "ann"), ("a.2", "ann"), ("b.3", "bob")] {
            tokens.add(text.into(), user.into(), now);
        }
        tokens.revoke(b"ann");
        assert_eq!(tokens.user_of(b"a.2", now), None);
        assert_eq!(tokens.user_of(b"b.3", now).unwrap(), "bob");
        tokens.revoke_all();
        assert_eq!(tokens.user_of(b"b.3", now), None);
    }

    #[test]
    fn expired_tokens_are_deleted_and_the_number_is_limited() {
        let start = Instant::now();
        let mut tokens = SimpleTokens::new(TTL, start);
        tokens.tokens_max = 5000;
        let count = |tokens: &SimpleTokens| tokens.tokens.read().by_token.len();
        let add = |tokens: &SimpleTokens, number: u64, now| {
            tokens.add(format!("t.{number}").into(), "u".into(), now);
        };
        for number in 0..20_000 {
            add(&tokens, number, start + Duration::from_millis(number * 10));
        }
        // A thousand tokens are valid at any time.
        assert!(count(&tokens) <= 2 * 1024, "{}", count(&tokens));

        let now = start + seconds(1000);
        for number in 20_000..40_000 {
            add(&tokens, number, now + Duration::from_nanos(number));
        }
        assert!(count(&tokens) <= 5000);
        assert!(tokens.user_of(b"t.39999", now).is_some());
    }

    #[test]
    fn a_token_has_sixteen_letters_and_an_index() {
        let prefix = SimpleTokens::prefix();
        assert!(prefix.len() == 16 && prefix.iter().all(u8::is_ascii_alphabetic));
        assert_ne!(prefix, SimpleTokens::prefix());
        assert_eq!(index_of(b"njgusPSRcpTsSNcM.22"), Some(22));
        for invalid in [
            &b"a"[..],
            b"a.",
            b"a.+1",
            b"a.1.2",
            b"a.x",
            b"a.99999999999999999999",
            b"\xff.1",
        ] {
            assert_eq!(index_of(invalid), None, "{invalid:?}");
        }
    }
}
