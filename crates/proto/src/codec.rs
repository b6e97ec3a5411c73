//! The Protobuf codec for streaming RPCs, with buffers sized to their messages.
//!
//! By default tonic allocates 8 KiB per request and direction. A small message keeps that buffer
//! alive as long as any of its fields, and a large message is copied each time the buffer doubles.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::Message;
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

/// Encodes messages of type `T` and decodes those of type `U`.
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

/// The codec of the generated streaming methods. It differs from [`Codec`], whose decoder is part
/// of a released interface, by decoding from [`Bytes`]: tonic's buffer costs a call for each field.
#[derive(Default)]
pub(crate) struct StreamCodec<T, U>(PhantomData<(T, U)>);

pub(crate) struct StreamDecoder<U>(PhantomData<U>);

impl<T, U> tonic::codec::Codec for StreamCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = StreamDecoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> StreamDecoder<U> {
        StreamDecoder(PhantomData)
    }
}

impl<U: Message + Default> tonic::codec::Decoder for StreamDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(&mut buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
