//! The request of RangeStream.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::v1::Failure;
use tonic::Code;

use crate::status::verbatim;

/// The message of Range, under a name of its own, because a request's type determines its method.
#[derive(Debug, Default)]
pub(crate) struct RangeStreamRequest(pub RangeRequest);

impl RangeStreamRequest {
    /// Refuses the options that etcd refuses in a stream, with its code and texts.
    pub fn check_options(&self) -> Result<(), Failure> {
        let Self(range) = self;
        let is_sorted = !matches!(
            (range.sort_order(), range.sort_target()),
            (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
        );
        let filters = [
            range.min_mod_revision,
            range.max_mod_revision,
            range.min_create_revision,
            range.max_create_revision,
        ];
        let option = match (is_sorted, filters) {
            (true, _) => "custom sort orders",
            (false, [0, 0, 0, 0]) => return Ok(()),
            (false, _) => "revision filters",
        };
        Err(verbatim(Code::Unimplemented, &format!("RangeStream does not support {option}")))
    }
}

impl Message for RangeStreamRequest {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.0.merge_field(tag, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
