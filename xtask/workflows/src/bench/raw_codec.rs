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
pub struct RawCodec<Req, Resp> {
    read: fn(&mut DecodeBuf<'_>) -> Result<Resp, Status>,
    request: PhantomData<fn(Req)>,
}

impl<Req, Resp> RawCodec<Req, Resp> {
    pub fn new(read: fn(&mut DecodeBuf<'_>) -> Result<Resp, Status>) -> Self {
        RawCodec {
            read,
            request: PhantomData,
        }
    }
}

/// Returns a codec that yields only the size of each response.
pub fn response_size<Req>() -> RawCodec<Req, usize> {
    RawCodec::new(|buf| {
        let bytes = buf.remaining();
        buf.advance(bytes);
        Ok(bytes)
    })
}

impl<Req: Message + Default + 'static, Resp: Send + 'static> Codec for RawCodec<Req, Resp> {
    type Encode = Req;
    type Decode = Resp;
    type Encoder = <ProstCodec<Req, Req> as Codec>::Encoder;
    type Decoder = RawCodec<Req, Resp>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<Req, Req>::default().encoder()
    }

    fn decoder(&mut self) -> RawCodec<Req, Resp> {
        RawCodec::new(self.read)
    }
}

impl<Req, Resp> Decoder for RawCodec<Req, Resp> {
    type Item = Resp;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<Resp>, Status> {
        (self.read)(buf).map(Some)
    }
}
