//! Converts responses that arrive in frames, without holding a whole one.

use bytes::{Buf, Bytes, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use quorate_service::direct::{PREFIX_BYTES, Prefix};
use tonic::Status;

/// A nested message of up to this size is converted as a whole.
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// Converts a sequence of messages with gRPC's prefix to JSON. The elements of a list must be
/// consecutive messages.
pub struct Converter {
    response: MessageDescriptor,
    /// What precedes and follows each response.
    wrapping: (&'static str, &'static str),
    input: BytesMut,
    /// The messages that have begun, outermost first.
    open: Vec<Open>,
}

struct Open {
    kind: MessageDescriptor,
    /// The bytes of the fields that have not begun.
    left: usize,
    last: Option<FieldDescriptor>,
}

impl Open {
    fn end_list(&self, text: &mut Vec<u8>) {
        text.extend(self.last.as_ref().filter(|it| it.is_list()).map(|_| b']'));
    }

    /// Appends what precedes the value of a field.
    fn begin(&mut self, field: FieldDescriptor, text: &mut Vec<u8>) {
        if self.last.as_ref() == Some(&field) {
            return text.push(b',');
        }
        self.end_list(text);
        text.extend(self.last.as_ref().map(|_| b','));
        let list = if field.is_list() { "[" } else { "" };
        text.extend_from_slice(format!("\"{}\":{list}", field.name()).as_bytes());
        self.last = Some(field);
    }
}

impl Converter {
    pub(super) fn new(response: MessageDescriptor, is_streamed: bool) -> Self {
        let wrapping = if is_streamed { ("{\"result\":", "}\n") } else { ("", "") };
        Self { response, wrapping, input: BytesMut::new(), open: Vec::new() }
    }

    /// Returns whether the frames so far end with a complete message.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.input.is_empty()
    }

    /// Converts as much as it can with a further frame.
    ///
    /// # Errors
    /// The frames are not responses of the method.
    pub fn push(&mut self, frame: &[u8], text: &mut Vec<u8>) -> Result<(), Status> {
        self.input.extend_from_slice(frame);
        while self.step(text)? {}
        if self.input.is_empty() {
            // An idle watcher must not keep the buffer of its largest response.
            self.input = BytesMut::new();
        }
        Ok(())
    }

    /// Returns `false` if it needs more input.
    fn step(&mut self, text: &mut Vec<u8>) -> Result<bool, Status> {
        let Some(open) = self.open.last_mut() else {
            let Some(Prefix { length: left, .. }) = Prefix::read(&self.input) else {
                return Ok(false);
            };
            self.input.advance(PREFIX_BYTES);
            self.open.push(Open { kind: self.response.clone(), left, last: None });
            text.extend(self.wrapping.0.bytes().chain(*b"{"));
            return Ok(true);
        };
        if open.left == 0 {
            open.end_list(text);
            text.push(b'}');
            self.open.pop();
            if self.open.is_empty() {
                text.extend_from_slice(self.wrapping.1.as_bytes());
            }
            return Ok(true);
        }
        let Some((number, head, len)) = field_at(&self.input) else { return Ok(false) };
        let unknown = || Status::internal("a response has an unknown or overlong field");
        let field = open.kind.get_field(number).ok_or_else(unknown)?;
        let kind = field.kind();
        let descends = matches!(kind, Kind::Message(_)) && len > WHOLE_BYTES_MAX;
        if !descends && self.input.len() < head + len {
            return Ok(false);
        }
        open.left = open.left.checked_sub(head + len).ok_or_else(unknown)?;
        let encoded = self.input.split_to(if descends { head } else { head + len }).freeze();
        let name_bytes = field.name().len();
        open.begin(field, text);
        match kind {
            Kind::Message(kind) if descends => {
                text.push(b'{');
                self.open.push(Open { kind, left: len, last: None });
            }
            Kind::Message(kind) => convert(kind, encoded.slice(head..), text)?,
            _ => {
                // The value is in `{"name":value}`.
                let start = text.len();
                convert(open.kind.clone(), encoded, text)?;
                text.pop();
                text.drain(start..text.len().min(start + name_bytes + 4));
            }
        }
        Ok(true)
    }

    /// Converts one whole message without its prefix.
    pub(super) fn whole(&self, encoded: Bytes) -> Result<Bytes, Status> {
        let mut text = self.wrapping.0.as_bytes().to_vec();
        convert(self.response.clone(), encoded, &mut text)?;
        text.extend_from_slice(self.wrapping.1.as_bytes());
        Ok(text.into())
    }
}

/// Returns the number of the first field, the length of its tag and varint, and that of the bytes
/// that follow those. Returns `None` if the input is too short to tell.
fn field_at(input: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = input;
    let ((number, kind), varint) = (decode_key(&mut rest).ok()?, decode_varint(&mut rest).ok()?);
    let len = if kind == WireType::LengthDelimited { varint as usize } else { 0 };
    Some((number, input.len() - rest.len(), len))
}

fn convert(kind: MessageDescriptor, encoded: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    let message = DynamicMessage::decode(kind, encoded);
    let message = message.map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(text), &options);
    written.map_err(|error| Status::internal(error.to_string()))
}
