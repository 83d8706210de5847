//! Member and cluster IDs: derivation, parsing and formatting.
//!
//! Peers compare IDs as strings, so the only valid form is lowercase hexadecimal without leading zeros (etcd:
//! client/pkg/types/id.go).

use std::{fmt, num::ParseIntError, str::FromStr};

use sha1::{Digest, Sha1};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            /// Parses uppercase or lowercase hexadecimal digits. Leading zeros are allowed, but a sign or prefix is
            /// not.
            fn from_str(text: &str) -> Result<Self, ParseIntError> {
                // Rust's parser accepts a plus sign, but etcd's does not.
                let digits = if text.starts_with('+') { "+" } else { text };
                u64::from_str_radix(digits, 16).map($name)
            }
        }

        impl From<u64> for $name {
            fn from(id: u64) -> Self {
                $name(id)
            }
        }

        impl From<$name> for u64 {
            fn from(id: $name) -> u64 {
                id.0
            }
        }
    };
}

id! {
    /// Identifies a member within its cluster. A real member's ID is never 0.
    MemberId
}
id! {
    /// Identifies a cluster. It never changes.
    ClusterId
}

impl MemberId {
    /// Computes a member ID the way etcd does, as a SHA-1 hash of the sorted peer URLs and the cluster token.
    ///
    /// For a member added to a running cluster, the token is empty and `added_at` is the Unix time in seconds.
    ///
    /// etcd: server/etcdserver/api/membership/member.go, `computeMemberID`.
    pub fn derive<S: AsRef<str>>(peer_urls: &[S], token: &str, added_at: Option<u64>) -> MemberId {
        let mut urls: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
        urls.sort_unstable();
        let mut hash = Sha1::new();
        for url in urls {
            hash.update(url.as_bytes());
        }
        hash.update(token.as_bytes());
        if let Some(seconds) = added_at {
            hash.update(seconds.to_string().as_bytes());
        }
        MemberId(leading_u64(&hash.finalize().into()))
    }
}

impl ClusterId {
    /// Computes a cluster ID the way etcd does, as a SHA-1 hash of the sorted IDs of the initial members.
    ///
    /// etcd: server/etcdserver/api/membership/cluster.go, `genID`.
    pub fn derive(members: &[MemberId]) -> ClusterId {
        let mut ids = members.to_vec();
        ids.sort_unstable();
        let mut hash = Sha1::new();
        for id in ids {
            hash.update(id.0.to_be_bytes());
        }
        ClusterId(leading_u64(&hash.finalize().into()))
    }
}

fn leading_u64(digest: &[u8; 20]) -> u64 {
    digest[..8]
        .iter()
        .fold(0, |id, byte| id << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_ids_match_a_real_etcd_cluster() {
        let ids = [
            ("http://127.0.0.1:41301", 0x5696_c2ec_878f_0ce2),
            ("http://127.0.0.1:41311", 0xbab3_44ef_759b_e6ee),
            ("http://127.0.0.1:41321", 0xa0d9_fd87_f918_8517),
        ]
        .map(|(url, id)| {
            let derived = MemberId::derive(&[url], "tok-x", None);
            assert_eq!(derived, MemberId(id));
            derived
        });
        assert_eq!(ClusterId::derive(&ids).to_string(), "e4118c23a9498efd");
    }

    #[test]
    fn ids_round_trip_as_unpadded_hex() {
        let id = ClusterId(0x0e28_7c36_e4a5_3caa);
        assert_eq!(id.to_string(), "e287c36e4a53caa");
        assert_eq!("0E287C36E4A53CAA".parse::<ClusterId>(), Ok(id));
        for text in ["", "0x1", "+1", "-1", "g", "10000000000000000", "1_0"] {
            assert!(text.parse::<MemberId>().is_err(), "{text}");
        }
    }
}
