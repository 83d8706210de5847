//! A gRPC codec that skips decoding responses, so that clients use little CPU time.

use std::{marker::PhantomData, time::Duration};

use bytes::Buf;
use prost::Message;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder},
};
use tonic_prost::ProstCodec;

/// The timeout for a request with a large response.
pub const READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Encodes requests with prost, and passes the raw bytes of each response to a function.
pub struct RawCodec<Q, A> {
    read: fn(&mut DecodeBuf<'_>) -> Result<A, Status>,
    request: PhantomData<fn(Q)>,
}

impl<Q, A> RawCodec<Q, A> {
    pub fn new(read: fn(&mut DecodeBuf<'_>) -> Result<A, Status>) -> Self {
        RawCodec {
            read,
            request: PhantomData,
        }
    }
}

/// Returns a codec that yields only the size of each response.
pub fn response_size<Q>() -> RawCodec<Q, usize> {
    RawCodec::new(|buf| {
        let bytes = buf.remaining();
        buf.advance(bytes);
        Ok(bytes)
    })
}

impl<Q: Message + Default + 'static, A: Send + 'static> Codec for RawCodec<Q, A> {
    type Encode = Q;
    type Decode = A;
    type Encoder = <ProstCodec<Q, Q> as Codec>::Encoder;
    type Decoder = RawCodec<Q, A>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<Q, Q>::default().encoder()
    }

    fn decoder(&mut self) -> RawCodec<Q, A> {
        RawCodec::new(self.read)
    }
}

impl<Q, A> Decoder for RawCodec<Q, A> {
    type Item = A;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<A>, Status> {
        (self.read)(buf).map(Some)
    }
}
