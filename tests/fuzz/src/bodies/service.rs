//! Fuzz targets for client requests.

use bytes::Bytes;
use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::*;
use quorate_raft::{Entry, EntryKind, GroupId, Index, Term};
use quorate_router::scan::{PageToken, TokenOrigin};
use quorate_router::validate::RequestRules;
use quorate_router::write::{Destination, ValidatedWrite};
use quorate_state_machine::*;

use super::service::kv::writes::WriteRequest;

/// Writes, each a byte for its kind and a request with its length before it. One that passes the
/// checks names each of its keys to the guard, and is applied without an error.
pub fn request(mut data: &[u8]) {
    let ownership = Ownership { shard: 1, shard_epoch: 1, span: ShardSpan::ALL };
    let mut machine = StateMachine::load_shard(ownership, SessionLimits::LEVEL_1, []).expect("new");
    let (mut rows, mut index) = (MemoryRows::default(), Index(0));
    while let [kind, rest @ ..] = data {
        data = rest;
        let draft = match kind % 6 {
            0 => checked::<PutRequest>(&mut data),
            1 => checked::<DeleteRequest>(&mut data),
            2 => checked::<CompareAndSetRequest>(&mut data),
            3 => checked::<IncrementRequest>(&mut data),
            4 => checked::<BatchRequest>(&mut data),
            _ => checked::<CancelRequest>(&mut data),
        };
        let Some(mut draft) = draft else { continue };
        index = index.next();
        let payload = draft.encode(GroupId(1), 1, quorate_proto::version::FEATURE_LEVEL);
        // A session whose id is all ones is born at this time.
        let stamp = u64::from_be_bytes([1; 8]);
        let entry = Entry { term: Term(1), index, kind: EntryKind::Command, stamp, payload };
        machine.apply_entry(&entry, &mut rows).expect("it is applied");
    }
}

fn checked<R: WriteRequest>(data: &mut &[u8]) -> Option<ValidatedWrite> {
    let rules = RequestRules { value_bytes_max: 100, session_key: SessionKey::from_bytes([7; 32]) };
    let request = R::decode_length_delimited(data).ok()?.into_command();
    let draft = ValidatedWrite::new(request.clone(), Destination::default(), &rules).ok()?;
    let mut named = Vec::new();
    request.for_each_permission(&mut |need| {
        if let RequiredPermission::Key(_, key) = need {
            named.push(key.to_vec());
        }
    });
    for operation in draft.operations() {
        assert!(named.contains(&operation.key.to_vec()), "the guard does not see {operation:?}");
    }
    Some(draft)
}

/// A page token, with a checksum that fits as a forger would give it. One that is taken is the
/// same when it is written again.
pub fn page_token(data: &[u8]) {
    let first = PageToken::first(TokenOrigin::default(), 0, &ScanRequest::default());
    let sealed = Bytes::from([data, &xxhash_rust::xxh3::xxh3_64(data).to_be_bytes()].concat());
    for bytes in [Bytes::copy_from_slice(data), sealed] {
        if let Ok(token) = first.resume(&bytes) {
            assert_eq!(token.encode(), bytes);
        }
    }
}
