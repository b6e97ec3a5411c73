//! The Protobuf codec for streaming RPCs, with buffers sized to their messages.
//!
//! By default tonic allocates 8 KiB per request and direction. A small message keeps that buffer
//! alive as long as any of its fields, and a large message is copied each time the buffer doubles.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, EncodeBuf};
use tonic_prost::ProstDecoder;

/// Initial buffer size, which is enough for most messages.
const BUFFER_BYTES: usize = 512;
/// Stream messages that are ready are batched up to this size. This is tonic's default.
const BATCH_BYTES: usize = 32 << 10;

pub(crate) fn buffers() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
}

pub(crate) fn encode(message: &impl Message, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
    buffer.reserve(message.encoded_len());
    // `encode` would compute the length again, to check a capacity that cannot run out.
    message.encode_raw(buffer);
    Ok(())
}

/// Malformed input is INTERNAL, as in tonic's own codec.
pub(crate) fn decode<M: Message + Default>(bytes: &mut Bytes) -> Result<M, Status> {
    M::decode(std::mem::take(bytes)).map_err(|error| Status::internal(error.to_string()))
}

/// Like [`StreamCodec`], but with tonic's slower decoder. It remains because it was released.
#[derive(Debug, Default)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

/// An encoder that reserves the full size of each message before writing it.
#[derive(Debug)]
pub struct Encoder<T>(PhantomData<T>);

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(buffers())
    }
}

impl<T: Message> tonic::codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(&message, buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Encodes messages of type `T`, and decodes those of type `U` from [`Bytes`], because tonic's
/// buffer costs a call for each field.
#[doc(hidden)]
#[derive(Debug)]
pub struct StreamCodec<T, U> {
    decode: fn(Bytes) -> Result<U, DecodeError>,
    encodes: PhantomData<T>,
}

impl<T, U> StreamCodec<T, U> {
    /// Creates a codec that uses `decode` instead of the generated code.
    #[must_use]
    pub fn with_decoder(decode: fn(Bytes) -> Result<U, DecodeError>) -> Self {
        Self { decode, encodes: PhantomData }
    }
}

impl<T, U: Message + Default> Default for StreamCodec<T, U> {
    fn default() -> Self {
        Self::with_decoder(<U as Message>::decode)
    }
}

impl<T, U> tonic::codec::Codec for StreamCodec<T, U>
where
    T: Message + Send + 'static,
    U: Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        Self::with_decoder(self.decode)
    }
}

impl<T, U> tonic::codec::Decoder for StreamCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = (self.decode)(buffer.copy_to_bytes(buffer.remaining()));
        message.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
