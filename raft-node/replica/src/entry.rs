//! The format of a replica's log entries: a type byte, a request ID and a type-specific payload.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use raft_node::MemberId;

use crate::{
    codec::{Codec, decode_all, invalid_data},
    token::Token,
};

/// Maximum size of an encoded command, in bytes. Larger commands are rejected.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;

const COMMAND: u8 = 1;
const COMMAND_WITH_TOKEN: u8 = 2;
const STARTED: u8 = 3;

/// The decoded payload of an entry.
pub(crate) enum Request<'a> {
    Command(Option<Token>, &'a [u8]),
    /// Announces that a member has a log in this cluster. The `u64` is a random number, and the first one to be
    /// committed becomes the cluster's history ID.
    Started(MemberId, u64, Option<Mark>),
}

/// A marker in the log that tells members to hash or back up their state at that index. It is encoded as an extra byte
/// in a `Started` entry, and earlier releases ignore that byte.
#[derive(Clone, Copy)]
pub(crate) enum Mark {
    /// Each member hashes its state.
    Compare = 1,
    /// The proposer saves a backup.
    Backup = 2,
}

/// Encodes the entry for a command. The command is test-decoded here, because an undecodable entry would shut down
/// every member.
pub(crate) fn encode_command<C: Codec>(
    request_id: u64,
    token: Option<Token>,
    command: &C,
) -> io::Result<Bytes> {
    let mut data = Vec::with_capacity(64);
    data.put_u8(token.map_or(COMMAND, |_| COMMAND_WITH_TOKEN));
    data.put_u64(request_id);
    if let Some(token) = token {
        data.put_u128(token.key);
        data.put_u64(token.created_index);
    }
    let header_len = data.len();
    command.encode(&mut data)?;
    let command_len = data.len() - header_len;
    if command_len > COMMAND_BYTES_MAX {
        return Err(invalid_data(format!(
            "the command's size of {command_len} bytes exceeds the limit of {COMMAND_BYTES_MAX}"
        )));
    }
    #[cfg_attr(not(feature = "serde"), expect(unused_variables))]
    let decoded = decode_all::<C>(&data[header_len..])
        .map_err(|error| invalid_data(format!("it cannot be decoded after encoding: {error}")))?;
    #[cfg(feature = "serde")]
    {
        crate::fields::require_message_pack::<C>(&data[header_len..])?;
        crate::fields::mark(&mut data, header_len, &decoded);
    }
    // Release spare capacity, because the log keeps the entry in memory but accounts only for its length.
    Ok(data.into_boxed_slice().into())
}

/// Decodes a command, and fails if it has unknown fields other than those in `dropped`.
#[cfg_attr(not(feature = "serde"), expect(unused_variables))]
pub(crate) fn read_command<C: Codec>(bytes: &[u8], dropped: &[String]) -> io::Result<C> {
    let command = decode_all(bytes)?;
    #[cfg(feature = "serde")]
    crate::fields::check(bytes, &command, dropped)?;
    Ok(command)
}

pub(crate) fn encode_started(request_id: u64, member: MemberId) -> Bytes {
    [
        &[STARTED][..],
        &request_id.to_be_bytes(),
        &member.0.to_be_bytes(),
        &rand::random_range(1..=u64::MAX).to_be_bytes(),
    ]
    .concat()
    .into()
}

pub(crate) fn encode_mark(request_id: u64, member: MemberId, mark: Mark) -> Bytes {
    [&encode_started(request_id, member)[..], &[mark as u8]]
        .concat()
        .into()
}

/// Parses an entry into its request ID and payload.
pub(crate) fn parse(mut data: &[u8]) -> io::Result<(u64, Request<'_>)> {
    let kind = data.try_get_u8()?;
    let id = data.try_get_u64()?;
    let request = match kind {
        COMMAND => Request::Command(None, data),
        COMMAND_WITH_TOKEN => {
            let key = data.try_get_u128()?;
            let created_index = data.try_get_u64()?;
            Request::Command(Some(Token { key, created_index }), data)
        }
        STARTED => {
            let member = MemberId(data.try_get_u64()?);
            let history_id = data.try_get_u64()?;
            let mark = [Mark::Compare, Mark::Backup]
                .into_iter()
                .find(|mark| data == [*mark as u8]);
            Request::Started(member, history_id, mark)
        }
        _ => return Err(invalid_data(format!("unknown entry type {kind}"))),
    };
    Ok((id, request))
}
