//! The pages of bbolt's format 2, on a little-endian machine.
//!
//! A page starts with its id (8 bytes), kind (2), number of elements (2) and number of further
//! pages that it covers (4). Each element has 16 bytes, and finds its key by an offset from itself:
//!
//! | Kind | Element |
//! |---|---|
//! | Branch | offset (4), length of the child's first key (4), the child's page (8) |
//! | Leaf | flags (4), offset (4), length of the key (4), length of the value after it (4) |

use std::hash::Hasher;

use bytes::{Buf, BufMut, Bytes};
use fnv::FnvHasher;

/// The page size of the files that are written.
pub(crate) const PAGE_BYTES: usize = 4_096;
pub(crate) const HEADER_BYTES: usize = 16;
pub(crate) const ELEMENT_BYTES: usize = 16;
/// The length of a meta page's content.
pub(crate) const META_BYTES: usize = HEADER_BYTES + 64;
/// The first page of a new file after the two meta pages and the list of free pages.
pub(crate) const FIRST_PAGE: u64 = 3;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// What a key of a page refers to.
pub(crate) enum Target {
    Child(u64),
    Value(Bytes),
    /// The root page (8 bytes) and a sequence number (8). If the root is 0, a leaf follows.
    Bucket(Bytes),
}

pub(crate) type Element = (Bytes, Target);

impl Target {
    pub fn value(&self) -> &[u8] {
        match self {
            Self::Child(_) => &[],
            Self::Value(value) | Self::Bucket(value) => value,
        }
    }
}

fn put_header(out: &mut Vec<u8>, id: u64, kind: u16, elements: usize, pages: usize) {
    out.put_u64_le(id);
    out.put_u16_le(kind);
    out.put_u16_le(elements as u16);
    out.put_u32_le(pages as u32 - 1);
}

/// Returns the id of a page, and the number of pages that it covers.
pub(crate) fn extent(header: &[u8; HEADER_BYTES]) -> (u64, u64) {
    ((&header[..]).get_u64_le(), u64::from((&header[12..]).get_u32_le()) + 1)
}

/// Appends a branch or a leaf, and returns the number of its pages.
pub(crate) fn encode(id: u64, elements: &[Element], out: &mut Vec<u8>) -> u64 {
    let data = |(key, target): &Element| key.len() + target.value().len();
    let mut offset = elements.len() * ELEMENT_BYTES;
    let pages =
        (HEADER_BYTES + offset + elements.iter().map(data).sum::<usize>()).div_ceil(PAGE_BYTES);
    let end = out.len() + pages * PAGE_BYTES;
    let kind = if matches!(elements, [(_, Target::Child(_)), ..]) { BRANCH } else { LEAF };
    put_header(out, id, kind, elements.len(), pages);
    for element @ (key, target) in elements {
        if let Target::Child(page) = target {
            [offset, key.len()].iter().for_each(|field| out.put_u32_le(*field as u32));
            out.put_u64_le(*page);
        } else {
            let flags = usize::from(matches!(target, Target::Bucket(_)));
            let fields = [flags, offset, key.len(), target.value().len()];
            fields.iter().for_each(|field| out.put_u32_le(*field as u32));
        }
        offset = offset + data(element) - ELEMENT_BYTES;
    }
    for (key, target) in elements {
        out.extend_from_slice(key);
        out.extend_from_slice(target.value());
    }
    out.resize(end, 0);
    pages as u64
}

/// Returns `None` if the page is no well-formed branch or leaf.
pub(crate) fn decode(page: &Bytes) -> Option<Vec<Element>> {
    let mut header = page.get(8..HEADER_BYTES)?;
    let (kind, count) = (header.get_u16_le(), usize::from(header.get_u16_le()));
    let slice = |start: usize, length: u32| {
        Some(page.slice_ref(page.get(start..)?.get(..length as usize)?))
    };
    let element = |index: usize| {
        let at = HEADER_BYTES + index * ELEMENT_BYTES;
        let mut fields = page.get(at..at + ELEMENT_BYTES)?;
        let is_bucket = kind == LEAF && fields.get_u32_le() & 1 != 0;
        let start = at + fields.get_u32_le() as usize;
        let key = slice(start, fields.get_u32_le())?;
        if kind == BRANCH {
            return Some((key, Target::Child(fields.get_u64_le())));
        }
        let value = slice(start + key.len(), fields.get_u32_le())?;
        Some((key, if is_bucket { Target::Bucket(value) } else { Target::Value(value) }))
    };
    [BRANCH, LEAF].contains(&kind).then(|| (0..count).map(element).collect())?
}

/// The description of a database, which each of its first two pages has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub page_bytes: u64,
    /// The root of the tree of buckets.
    pub root: u64,
    pub pages: u64,
    /// The copy with the higher number is current.
    pub transaction: u64,
}

impl Meta {
    /// Returns the pages before [`FIRST_PAGE`].
    pub fn encode(&self) -> Vec<u8> {
        let (mut out, free_list) = (Vec::new(), FIRST_PAGE - 1);
        for id in [0, 1] {
            put_header(&mut out, id, META, 0, 1);
            let start = out.len();
            [MAGIC, VERSION, self.page_bytes as u32, 0].iter().for_each(|it| out.put_u32_le(*it));
            let fields = [self.root, 0, free_list, self.pages, self.transaction + id];
            fields.iter().for_each(|it| out.put_u64_le(*it));
            out.put_u64_le(checksum(&out[start..]));
            out.resize(out.len().next_multiple_of(PAGE_BYTES), 0);
        }
        put_header(&mut out, free_list, FREE_LIST, 0, 1);
        out.resize(FIRST_PAGE as usize * PAGE_BYTES, 0);
        out
    }

    pub fn decode(page: &[u8; META_BYTES]) -> Option<Self> {
        let mut fields = &page[HEADER_BYTES..];
        let expected = (MAGIC, VERSION, checksum(&fields[..fields.len() - 8]));
        let [magic, version, page_bytes, _flags] = [(); 4].map(|()| fields.get_u32_le());
        let [root, _, _, pages, transaction, sum] = [(); 6].map(|()| fields.get_u64_le());
        ((magic, version, sum) == expected && page_bytes as usize >= META_BYTES).then_some(Self {
            page_bytes: page_bytes.into(),
            root,
            pages,
            transaction,
        })
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}
