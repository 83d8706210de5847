//! Serialization of commands and outputs.

use std::io::{self, Read, Write};

/// A value that can be serialized and deserialized: a command, an output or an entire state.
///
/// With the `serde` feature, this is implemented for every type that implements `Serialize` and `Deserialize`. The
/// format is MessagePack with named fields and variants, so they can be reordered safely. MessagePack has only one nil
/// value, so `Some(None)` and `Some(())` are decoded as `None`.
///
/// When you add a field to a command, make it an `Option` and leave it `None` until all members are upgraded. A member
/// that receives a value for an unknown field shuts down with an error that names the field. When you remove a field,
/// list it in [`dropped_fields`](crate::Builder::dropped_fields). The check for unknown fields does not cover:
///
/// * snapshots;
/// * a command that is itself a list or map with more than 65,535 items;
/// * anything after the first 64 fields or keys that are read through an alias;
/// * commands proposed by a release that did not have this check.
///
/// Use [`Raw`] for plain bytes. For any other format, implement this trait on a type that does not implement
/// `Serialize`. **A custom implementation is not checked for unknown fields unless it sets `CHECKS_FIELDS`.** Without
/// the check, `decode` must reject anything it does not recognize, as `#[serde(deny_unknown_fields)]` does. Otherwise,
/// members running different versions will silently diverge.
///
/// ```
/// use std::io::{self, Read, Write};
/// use raft_node_replica::Codec;
///
/// struct Add(u64);
///
/// impl Codec for Add {
///     fn encode(&self, writer: &mut dyn Write) -> io::Result<()> {
///         writer.write_all(&self.0.to_be_bytes())
///     }
///
///     fn decode(reader: &mut dyn Read) -> io::Result<Self> {
///         let mut bytes = [0; 8];
///         reader.read_exact(&mut bytes)?;
///         Ok(Add(u64::from_be_bytes(bytes)))
///     }
/// }
/// ```
pub trait Codec: Sized + Send + 'static {
    #[doc(hidden)]
    const IS_SERDE: bool = false;

    /// Enables the check for unknown fields in a custom implementation that wraps serde. Each command must then be
    /// encoded as exactly one MessagePack value with named fields, which is the format that [`encode`](Codec::encode)
    /// produces for `Serialize` types. A command in any other format is rejected when it is proposed.
    #[cfg(feature = "serde")]
    const CHECKS_FIELDS: bool = Self::IS_SERDE;

    /// Serializes the value.
    fn encode(&self, writer: &mut dyn Write) -> io::Result<()>;

    /// Deserializes a value written by [`encode`](Codec::encode), possibly by an earlier version of the application.
    fn decode(reader: &mut dyn Read) -> io::Result<Self>;
}

/// A command or output that consists of plain bytes. Decoding reads to the end of the input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raw(pub Vec<u8>);

impl Codec for Raw {
    fn encode(&self, writer: &mut dyn Write) -> io::Result<()> {
        writer.write_all(&self.0)
    }

    fn decode(reader: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        Ok(Raw(bytes))
    }
}

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned + Send + 'static> Codec for T {
    const IS_SERDE: bool = true;

    fn encode(&self, writer: &mut dyn Write) -> io::Result<()> {
        rmp_serde::encode::write_named(writer, self).map_err(io::Error::other)
    }

    fn decode(reader: &mut dyn Read) -> io::Result<Self> {
        rmp_serde::from_read(reader).map_err(|error| invalid_data(error.to_string()))
    }
}

/// Uses the same encoding as the `serde` feature does.
#[cfg(not(feature = "serde"))]
impl Codec for () {
    fn encode(&self, writer: &mut dyn Write) -> io::Result<()> {
        const NIL: u8 = 0xc0;
        writer.write_all(&[NIL])
    }

    fn decode(reader: &mut dyn Read) -> io::Result<Self> {
        reader.read_exact(&mut [0])
    }
}

/// Decodes a value, and fails unless it consumes all of `bytes`.
pub(crate) fn decode_all<T: Codec>(mut bytes: &[u8]) -> io::Result<T> {
    let value = T::decode(&mut bytes)?;
    match bytes.len() {
        0 => Ok(value),
        remaining => Err(invalid_data(format!(
            "the application's `Codec::decode` left {remaining} bytes unread"
        ))),
    }
}

/// Returns an `InvalidData` error for malformed input.
pub(crate) fn invalid_data(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}
