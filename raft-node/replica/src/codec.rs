//! How commands and outputs become bytes.

use std::io::{self, Read, Write};

/// A value that can be written and read back: a command, an output, or a whole state.
///
/// With the feature `serde`, every type with `Serialize` and `Deserialize` has it. The format is MessagePack with the
/// names of fields and variants, so their order may change. MessagePack has one empty value: `Some(None)` and
/// `Some(())` are read as `None`.
///
/// Make a new field of a command an `Option`, and leave it `None` until all members are upgraded. A member that gets a value
/// for a field that it does not know ends, and names the field. Declare a field that you remove in
/// [`dropped_fields`](crate::Builder::dropped_fields). Not checked are snapshots, a command that is itself a list or map of
/// more than 65 535 items, what follows 64 fields or keys that are read through an alias, and commands that a release without this check has proposed.
///
/// [`Raw`] is plain bytes. For another format, implement this trait for a type without `Serialize`. **Your own
/// implementation has no check for unknown fields, unless it sets `CHECKS_FIELDS`.** Without that, its `decode` must refuse
/// what it does not know, as `#[serde(deny_unknown_fields)]` does. Otherwise members of two versions differ in silence.
///
/// ```
/// use std::io::{self, Read, Write};
/// use raft_node_replica::Codec;
///
/// struct Add(u64);
///
/// impl Codec for Add {
///     fn encode(&self, to: &mut dyn Write) -> io::Result<()> {
///         to.write_all(&self.0.to_be_bytes())
///     }
///
///     fn decode(from: &mut dyn Read) -> io::Result<Self> {
///         let mut bytes = [0; 8];
///         from.read_exact(&mut bytes)?;
///         Ok(Add(u64::from_be_bytes(bytes)))
///     }
/// }
/// ```
pub trait Codec: Sized + Send + 'static {
    #[doc(hidden)]
    const IS_SERDE: bool = false;

    /// Turns on the check for unknown fields, for an implementation around serde. A command must then be exactly one value
    /// of MessagePack with the names of fields, as [`encode`](Codec::encode) of a type with `Serialize` writes it. Another
    /// format is refused when it is proposed.
    #[cfg(feature = "serde")]
    const CHECKS_FIELDS: bool = Self::IS_SERDE;

    /// Writes the value.
    fn encode(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Reads what [`encode`](Codec::encode) has written, also in an earlier version of the program.
    fn decode(from: &mut dyn Read) -> io::Result<Self>;
}

/// A command or an output that is plain bytes. It is read up to the end of its input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raw(pub Vec<u8>);

impl Codec for Raw {
    fn encode(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.0)
    }

    fn decode(from: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Raw(bytes))
    }
}

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned + Send + 'static> Codec for T {
    const IS_SERDE: bool = true;

    fn encode(&self, to: &mut dyn Write) -> io::Result<()> {
        rmp_serde::encode::write_named(to, self).map_err(io::Error::other)
    }

    fn decode(from: &mut dyn Read) -> io::Result<Self> {
        rmp_serde::from_read(from).map_err(|error| invalid(error.to_string()))
    }
}

/// The same bytes as with the feature.
#[cfg(not(feature = "serde"))]
impl Codec for () {
    fn encode(&self, to: &mut dyn Write) -> io::Result<()> {
        const NIL: u8 = 0xc0;
        to.write_all(&[NIL])
    }

    fn decode(from: &mut dyn Read) -> io::Result<Self> {
        from.read_exact(&mut [0])
    }
}

/// Decodes a value that must fill `bytes`.
pub(crate) fn decode_all<T: Codec>(mut bytes: &[u8]) -> io::Result<T> {
    let value = T::decode(&mut bytes)?;
    match bytes.len() {
        0 => Ok(value),
        left => Err(invalid(format!("`decode` has left {left} bytes unread"))),
    }
}

/// The error for bytes that do not have the expected form.
pub(crate) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}
