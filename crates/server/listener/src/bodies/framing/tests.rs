//! Which bodies reach a decoder.

use std::collections::BTreeSet;

use prost::Message;
use prost::encoding::encode_varint;
use prost_types::FileDescriptorSet;
use quorate_auth::AccessRule;
use quorate_proto::FILE_DESCRIPTOR_SET_ALL;
use quorate_proto::limits::{REQUEST_BYTES_MAX, TXN_STEPS_MAX};
use quorate_proto::method::Method;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{BatchOperation, BatchRequest, Failure, Reason};

use super::Framing;
use crate::bodies::peer::STREAMS;
use crate::bodies::schema::{Content, ELEMENTS_MAX, SCHEMA};

const COMMIT: &str = "/quorate.v1.Txn/Commit";
const PIPELINE: &str = "/quorate.v1.Kv/Pipeline";

fn field(number: u64, content: &[u8]) -> Vec<u8> {
    let mut head = Vec::new();
    encode_varint(number << 3 | 2, &mut head);
    encode_varint(content.len() as u64, &mut head);
    [&head[..], content].concat()
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn receive(path: &'static str, message: &[u8]) -> Result<(), Failure> {
    Framing::new(Some(path), false).advance(&framed(message))
}

/// A Commit with this many empty operations.
fn commit(operations: usize) -> Vec<u8> {
    field(1, &field(2, &[]).repeat(operations))
}

#[test]
fn every_list_of_every_request_has_a_limit() {
    let paths = Method::ALL.iter().map(|method| AccessRule::of(*method).path).chain(STREAMS);
    let mut tried = BTreeSet::new();
    for path in paths {
        let mut pending = vec![(SCHEMA.requests[path], Vec::<u64>::new())];
        while let Some((message, outer)) = pending.pop() {
            let fields = SCHEMA.messages[message].iter();
            for (&number, it) in fields.filter(|(_, it)| tried.insert(it.name.clone())) {
                if let Content::Message(nested) = it.content {
                    pending.push((nested, [&[number][..], &outer].concat()));
                }
                let count = it.elements_max(!outer.is_empty()) + 1;
                let list = match it.content {
                    _ if !it.is_list => continue,
                    Content::Varints => field(number, &vec![1; count]),
                    _ => field(number, &[]).repeat(count),
                };
                let request = outer.iter().fold(list, |inner, number| field(*number, &inner));
                assert_eq!(receive(path, &request).expect_err(&it.name).reason(), Reason::TooLarge);
            }
        }
    }
    assert!(tried.contains(".quorate.v1.LabelNodeRequest.labels"), "maps are lists too");
}

#[test]
fn the_count_is_exact_however_the_body_is_divided() {
    for chunk in [1, 7, 16 << 10] {
        for (count, limit) in [(ELEMENTS_MAX, None), (ELEMENTS_MAX + 1, Some(TXN_STEPS_MAX))] {
            // The decoder merges the two programs.
            let body = framed(&[commit(200), commit(count - 200)].concat());
            let mut framing = Framing::new(Some(COMMIT), false);
            let result = body.chunks(chunk).try_for_each(|data| framing.advance(data));
            assert_eq!(result.err().map(|it| it.limit as usize), limit);
        }
    }
}

#[test]
fn unusual_encodings_hide_no_elements() {
    let long = commit(ELEMENTS_MAX + 1);
    let group = [&[0xfb, 7][..], &field(1, &[0xff]), &[0xfc, 7]].concat();
    let fixed = [&[0xf9, 7][..], &[0xff; 8], &[0xfd, 7], &[0xff; 4]].concat();
    for unknown in [group, fixed, vec![0xf8, 7, 0xff, 1], field(20, &[]), field(127, &[0xff])] {
        assert!(receive(COMMIT, &[&unknown[..], &long].concat()).is_err(), "{unknown:?}");
    }
    let unpacked = [0xa0, 1, 1].repeat(ELEMENTS_MAX + 1);
    assert_eq!(receive(COMMIT, &unpacked).unwrap_err().field, "required_features");
    // An operation of one byte, whose Batch has a padded key and extends beyond it.
    let batch = field(8, &unpacked);
    assert!(receive(PIPELINE, &[&[0x0a, 1, 0xc2, 0][..], &batch[1..]].concat()).is_err());
}

#[test]
fn the_densest_valid_requests_pass() {
    let filled = |element: Vec<u8>| element.repeat(REQUEST_BYTES_MAX / element.len());
    receive("/quorate.v1.Kv/MultiGet", &filled(field(1, b"k"))).unwrap();
    // A value is not interpreted.
    receive("/quorate.v1.Kv/Put", &field(2, &filled(field(20, &[1])))).unwrap();
    let delete = |key: u8| BatchOperation {
        key: vec![key].into(),
        action: Some(Action::Delete(Default::default())),
        ..Default::default()
    };
    let batch = BatchRequest { operations: (0..=255).map(delete).collect(), ..Default::default() };
    receive(PIPELINE, &filled(field(1, &field(8, &batch.encode_to_vec())))).unwrap();
}

#[test]
fn each_message_of_a_stream_is_counted_on_its_own() {
    let [fits, long] = [0, 1].map(|more| framed(&commit(ELEMENTS_MAX + more)));
    for (counted, passes) in [(2, true), (3, false)] {
        let mut framing = Framing::new(Some(COMMIT), true).counting_first(counted);
        framing.advance(&fits.repeat(2)).unwrap();
        assert_eq!(framing.advance(&long).is_ok(), passes);
    }
}

#[test]
fn only_a_stream_has_a_second_message() {
    let body = [framed(b"\x0a\x00"), framed(&[])].concat();
    for streams in [false, true] {
        for chunk in 1..=body.len() {
            let mut framing = Framing::new(None, streams);
            let result = body.chunks(chunk).try_for_each(|data| framing.advance(data));
            assert_eq!(result.is_ok(), streams);
        }
    }
}

#[test]
fn every_stream_of_peers_is_listed() {
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET_ALL).unwrap().file;
    let files = files.iter().filter(|file| file.package() == "quorate.raft.v1");
    let methods = files.flat_map(|file| &file.service).flat_map(|service| &service.method);
    assert_eq!(methods.filter(|method| method.client_streaming()).count(), STREAMS.len());
}
