//! Row keys, which sort by key and then by member.
//!
//! A row key is the key with each `00` written as `00 ff`, then `00`, a tag and the member.

const ERASE_CURSOR: u8 = 0;
const SEAL: u8 = 1;
const CELL: u8 = 2;
const ESCAPE: u8 = 0xff;

/// What a row holds for its key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Part<'a> {
    EraseCursor,
    Seal,
    Cell(&'a [u8]),
}

/// Returns the row key of a cell.
#[must_use]
pub fn encode(key: &[u8], member: &[u8]) -> Vec<u8> {
    tagged(key, CELL, member)
}

pub(crate) fn erase_cursor(key: &[u8]) -> Vec<u8> {
    tagged(key, ERASE_CURSOR, &[])
}

/// Returns the row key of a key's seal, which precedes its cells.
pub(crate) fn seal(key: &[u8]) -> Vec<u8> {
    tagged(key, SEAL, &[])
}

/// Returns a bound between the rows of `key` and those of all greater keys.
pub(crate) fn end(key: &[u8]) -> Vec<u8> {
    tagged(key, CELL + 1, &[])
}

/// Returns the least row key above `row_key`.
pub(crate) fn successor(row_key: &[u8]) -> Vec<u8> {
    [row_key, &[0]].concat()
}

pub(crate) fn decode(mut row_key: &[u8]) -> Option<(Vec<u8>, Part<'_>)> {
    let mut key = Vec::with_capacity(row_key.len());
    loop {
        match row_key {
            [0, ERASE_CURSOR] => return Some((key, Part::EraseCursor)),
            [0, SEAL] => return Some((key, Part::Seal)),
            [0, CELL, member @ ..] => return Some((key, Part::Cell(member))),
            [byte @ 0, ESCAPE, rest @ ..] | [byte @ 1..=u8::MAX, rest @ ..] => {
                key.push(*byte);
                row_key = rest;
            }
            _ => return None,
        }
    }
}

fn tagged(key: &[u8], tag: u8, member: &[u8]) -> Vec<u8> {
    let mut row_key = Vec::with_capacity(key.len() + 2 + member.len());
    for &byte in key {
        row_key.push(byte);
        if byte == 0 {
            row_key.push(ESCAPE);
        }
    }
    row_key.extend([0, tag]);
    row_key.extend_from_slice(member);
    row_key
}
