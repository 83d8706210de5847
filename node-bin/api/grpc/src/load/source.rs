//! The key under which load is counted. It has a fixed size, so that counting a request does not allocate.

use std::{
    hash::{Hash, Hasher},
    net::{IpAddr, Ipv6Addr},
};

use kvstore::grouping::MAX_GROUP_BYTES;

/// The name of a key group.
pub(crate) type Prefix = InlineName<MAX_GROUP_BYTES>;
/// The start of a user name.
pub(crate) type User = InlineName<48>;

/// The origin of some load (client and user) and its target (method and key prefix).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    /// IPv4 addresses are mapped. The port is omitted, so that a client's connections count together.
    pub client: Ipv6Addr,
    /// The method's index in `GrpcMetrics`.
    pub method: u8,
    pub user: User,
    pub prefix: Prefix,
}

impl Source {
    /// Creates a source that has neither a user nor a prefix.
    #[inline]
    pub(crate) fn new(client: IpAddr, method: u8) -> Source {
        Source {
            client: match client {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => address,
            },
            method,
            user: InlineName::EMPTY,
            prefix: InlineName::EMPTY,
        }
    }
}

impl Hash for Source {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u128(self.client.to_bits());
        state.write_u8(self.method);
        self.user.hash(state);
        self.prefix.hash(state);
    }
}

/// A name of up to `N` bytes. `N` is a multiple of 16, and less than 256.
#[derive(Clone, Copy, Debug, Eq)]
pub(crate) struct InlineName<const N: usize> {
    len: u8,
    /// Padded with zeros, so that names can be compared in whole chunks.
    bytes: [u8; N],
}

impl<const N: usize> InlineName<N> {
    const EMPTY: Self = InlineName {
        len: 0,
        bytes: [0; N],
    };

    /// Copies a name, truncating it if necessary.
    pub(crate) fn new(name: &[u8]) -> Self {
        let mut new = Self::EMPTY;
        new.fill(name);
        new
    }

    /// Like [`new`](Self::new), but in place. `self` must still be empty.
    #[inline]
    pub(crate) fn fill(&mut self, name: &[u8]) {
        debug_assert_eq!(self.len, 0);
        let len = name.len().min(N);
        self.bytes[..len].copy_from_slice(&name[..len]);
        self.len = len as u8;
    }

    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl<const N: usize> PartialEq for InlineName<N> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let self_chunks = self.bytes.as_chunks::<16>().0;
        let other_chunks = other.bytes.as_chunks::<16>().0;
        let mut used_indexes = (0..N / 16).take_while(|i| i * 16 < usize::from(self.len));
        self.len == other.len && used_indexes.all(|i| self_chunks[i] == other_chunks[i])
    }
}

impl<const N: usize> Hash for InlineName<N> {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        if self.len > 0 {
            state.write(self.as_bytes());
        }
    }
}
