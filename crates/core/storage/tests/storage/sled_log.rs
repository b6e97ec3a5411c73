//! An independent reader of the messages in sled's file, to aim damage at them.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_storage::SEGMENT_BYTES;

const BASE: u8 = 8;
const LINK: u8 = 10;

/// A message of a page. Its offsets are those in the file.
#[derive(Debug)]
pub struct Message {
    pub segment: usize,
    pub page: usize,
    pub start: usize,
    pub body: Range<usize>,
    pub is_link: bool,
    pub is_index: bool,
}

fn number(bytes: &[u8], at: &mut usize) -> usize {
    let byte = |index: usize| usize::from(bytes[*at + index]);
    let (value, len) = match byte(0) {
        first @ 0..=240 => (first, 1),
        first @ 241..=248 => (240 + (first - 241) * 256 + byte(1), 2),
        249 => (2288 + byte(1) * 256 + byte(2), 3),
        first => ((1..=first - 247).rfold(0, |sum, index| sum << 8 | byte(index)), first - 246),
    };
    *at += len;
    value
}

fn is_index(node: &[u8]) -> bool {
    let mut at = 0;
    // Two pointers and two flags precede the bounds.
    number(node, &mut at);
    number(node, &mut at);
    at += 2;
    for _ in 0..2 {
        let len = number(node, &mut at);
        at += len;
    }
    node[at] == 1
}

/// Returns the messages of an undamaged file in the order of the log.
pub fn messages(dir: &Path) -> Vec<Message> {
    let mut bytes = fs::read(dir.join("db")).unwrap();
    let (starts, mut all) = ((0..bytes.len()).step_by(SEGMENT_BYTES), Vec::new());
    bytes.resize(bytes.len() + 64, 0);
    for first in starts {
        let (mut start, mut expected) = (first + 20, None);
        while start + 32 <= first + SEGMENT_BYTES {
            let (kind, mut at) = (bytes[start + 4], start + 5);
            let [len, segment, page] = [(); 3].map(|()| number(&bytes, &mut at));
            if !(1..=LINK).contains(&kind) || *expected.get_or_insert(segment) != segment {
                break;
            }
            if kind > 3 {
                let (is_link, is_index) = (kind == LINK, kind == BASE && is_index(&bytes[at..]));
                all.push(Message { segment, page, start, body: at..at + len, is_link, is_index });
            }
            start = at + len;
        }
    }
    all.sort_by_key(|message| (message.segment, message.start));
    all
}

/// Returns the last message with `text`.
pub fn message_with(dir: &Path, text: &[u8]) -> Message {
    let bytes = fs::read(dir.join("db")).unwrap();
    let has_text = |it: &Message| bytes[it.body.clone()].windows(text.len()).any(|it| it == text);
    messages(dir).into_iter().rfind(has_text).unwrap()
}

/// Returns the offset of the first copy of `text` in the file.
pub fn find(dir: &Path, text: &[u8]) -> usize {
    fs::read(dir.join("db")).unwrap().windows(text.len()).position(|it| it == text).unwrap()
}

/// Changes a part of the file in place.
pub fn change(dir: &Path, part: Range<usize>, change: impl FnOnce(&mut [u8])) {
    let file = File::options().read(true).write(true).open(dir.join("db")).unwrap();
    let end = part.end.min(file.metadata().unwrap().len() as usize);
    let mut bytes = vec![0; end - part.start];
    file.read_exact_at(&mut bytes, part.start as u64).unwrap();
    change(&mut bytes);
    file.write_all_at(&bytes, part.start as u64).unwrap();
}
