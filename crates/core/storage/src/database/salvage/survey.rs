//! Replays sled's log into a page table like sled does, but continues after damage.
//!
//! sled divides the log into *completed* segments and the *tail*. In the tail, a bad message after
//! the last sync that is known to have completed is a *tear*, at which the log ends. Any other bad
//! message is a *flaw*. A flaw that hides even the headers of messages is a *hole*.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::codec::is_zero;

use super::file::SledFile;
use super::mend;
use super::page::{DEFAULT_LEAF, DEFAULT_ROOT, Fragment, Node, PageTable, is_well_formed};
use super::side_files::Snapshot;
use crate::database::SEGMENT_BYTES;
use crate::database::loss::SyncMark;
use crate::database::segments::{
    Header, Kind, MESSAGE_HEADER_BYTES_MAX, SEGMENT, SEGMENT_HEADER_BYTES, segment_header,
};
use crate::error::Result;

/// The last offset in a segment at which a message can start.
const LAST_START: usize = SEGMENT_BYTES - MESSAGE_HEADER_BYTES_MAX;
/// The smallest unit that a disk writes or loses.
const BLOCK_BYTES: usize = 512;

struct Segment {
    offset: u64,
    has_header: bool,
}

/// The page table of a file, and the damage in the part that sled replays.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) pages: PageTable,
    /// The count of syncs that are known to have completed.
    pub(super) syncs: u64,
    snapshot_position: u64,
    /// The position at which the tail starts.
    tail: u64,
    /// sled's own records say that the log is durable below this position.
    durable_end: u64,
    /// The position after the last message.
    end: u64,
    /// The positions of all flaws.
    flaws: Vec<u64>,
    /// The positions of the holes that reach beyond the snapshot.
    holes: Vec<u64>,
    /// The position of the last message in use, for each segment that has one.
    in_use: BTreeMap<u64, u64>,
    has_read_error: bool,
    has_unknown_segment: bool,
    has_lost_sync: bool,
}

impl Survey {
    pub(super) fn of(file: &SledFile, snapshot: Snapshot, syncs: u64) -> Result<Self> {
        let Snapshot { position, pages } = snapshot;
        let start = position / SEGMENT * SEGMENT;
        let mut survey = Self { pages, syncs, tail: start, end: start, ..Self::default() };
        survey.snapshot_position = position;
        let segments = survey.list_segments(file)?;
        survey.durable_end = if survey.tail > start { survey.tail + 1 } else { position };
        // Completed segments may have been reused, but those of the tail are consecutive.
        let mut expected = survey.tail;
        for (number, segment) in segments {
            let start = number * SEGMENT;
            if start > expected {
                if survey.is_tear(file, expected)? {
                    break;
                }
                survey.add_hole(expected..start);
            }
            expected = expected.max(start + SEGMENT);
            if !survey.replay(file, number, &segment)? {
                break;
            }
        }
        survey.has_lost_sync = !survey.has_all_syncs(file)?;
        survey.find_used_segments();
        Ok(survey)
    }

    /// Returns the segments from the snapshot on by their numbers, and finds the tail.
    fn list_segments(&mut self, file: &SledFile) -> Result<BTreeMap<u64, Segment>> {
        let (first, mut segments) = (self.snapshot_position / SEGMENT, BTreeMap::new());
        for offset in (0..file.size()).step_by(SEGMENT_BYTES) {
            let (head, _) = file.read(offset, SEGMENT_HEADER_BYTES)?;
            if let Some((number, incomplete)) = segment_header(&head) {
                self.tail = self.tail.max(incomplete * SEGMENT);
                segments.insert(number, Segment { offset, has_header: true });
                continue;
            }
            let (bytes, is_readable) = file.read(offset, SEGMENT_BYTES)?;
            if let Some((_, number)) = find_message(&bytes, SEGMENT_HEADER_BYTES, None) {
                segments.entry(number).or_insert(Segment { offset, has_header: false });
            } else {
                self.has_read_error |= !is_readable;
                self.has_unknown_segment |= !is_readable || !is_zero(&head);
            }
        }
        Ok(segments.split_off(&first))
    }

    /// Adds the messages of a segment. Returns false at a tear.
    fn replay(&mut self, file: &SledFile, number: u64, segment: &Segment) -> Result<bool> {
        let start = number * SEGMENT;
        let (bytes, is_readable) = file.read(segment.offset, SEGMENT_BYTES)?;
        self.has_read_error |= !is_readable;
        if !segment.has_header {
            if self.is_tear(file, start)? {
                return Ok(false);
            }
            self.flaws.push(start);
        }
        // The length of a damaged message is confirmed only by an intact one that follows it.
        let (mut at, mut unconfirmed) = (SEGMENT_HEADER_BYTES, None);
        self.end = start + at as u64;
        while at <= LAST_START {
            let (rest, position) = (bytes.get(at..).unwrap_or_default(), start + at as u64);
            let mut intact = Header::of_intact(rest, number);
            if intact.is_none() {
                if self.is_tear(file, position)? {
                    return Ok(false);
                }
                self.flaws.push(position);
                intact = mend::header(rest, number);
            }
            let is_damaged = intact.is_none();
            let Some(header) = intact.or_else(|| header_of_damaged(rest, number, at)) else {
                let from = unconfirmed.take().unwrap_or(at) + 1;
                at = find_message(&bytes, from, Some(number)).map_or(SEGMENT_BYTES, |it| it.0);
                self.add_hole(start + from as u64..start + at as u64);
                continue;
            };
            unconfirmed = is_damaged.then(|| unconfirmed.unwrap_or(at));
            let (offset, len) = (segment.offset + at as u64, header.body.end as u32);
            self.add(&header, Fragment { position, offset, len }, is_damaged);
            at += header.body.end;
            self.end = start + at as u64;
        }
        Ok(true)
    }

    fn add(&mut self, header: &Header, fragment: Fragment, is_damaged: bool) {
        if header.kind != Kind::Filler && fragment.position >= self.snapshot_position {
            let fragments = self.pages.entry(header.page).or_default();
            if header.kind != Kind::Link && !is_damaged {
                fragments.clear();
            }
            fragments.push(fragment);
        }
    }

    fn add_hole(&mut self, hole: Range<u64>) {
        self.flaws.push(hole.start);
        if hole.end > self.snapshot_position {
            self.holes.push(hole.start);
        }
    }

    /// Returns whether a bad message may be an unsynced write. Only the messages before it can
    /// tell, because the bytes after a tear may be old values that imitate messages.
    fn is_tear(&self, file: &SledFile, position: u64) -> Result<bool> {
        Ok(position >= self.tail.max(self.durable_end) && self.has_all_syncs(file)?)
    }

    fn has_all_syncs(&self, file: &SledFile) -> Result<bool> {
        let rows = Node::load(file, &self.pages, &[], DEFAULT_LEAF)?.unwrap_or_default().rows;
        Ok(SyncMark::count_in(&rows) >= self.syncs)
    }

    fn find_used_segments(&mut self) {
        for fragment in self.pages.values().flatten() {
            let last = self.in_use.entry(fragment.position / SEGMENT).or_default();
            *last = fragment.position.max(*last);
        }
    }

    /// Returns whether sled would drop or misread a message that is in use.
    pub(super) fn needs_rebuild(&self, file: &SledFile) -> Result<bool> {
        let last_in_use = self.in_use.values().next_back();
        let is_harmful = |flaw: &u64| {
            if *flaw >= self.tail {
                return *flaw < self.durable_end || last_in_use >= Some(flaw);
            }
            let segment = flaw / SEGMENT;
            let has_hole = || self.holes.iter().any(|hole| hole / SEGMENT == segment);
            self.in_use.get(&segment).is_some_and(|last| last >= flaw || has_hole())
        };
        if self.has_read_error || !self.reaches_snapshot() || self.flaws.iter().any(is_harmful) {
            return Ok(true);
        }
        // Every start reads these pages, however old they are.
        for fragment in self.pages.range(..=DEFAULT_ROOT).flat_map(|(_, fragments)| fragments) {
            if !fragment.is_intact(file)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the file has all that the snapshot refers to.
    pub(super) fn reaches_snapshot(&self) -> bool {
        self.end >= self.snapshot_position
    }

    /// Returns whether a completed segment has a hole. If no message of that segment is in use, a
    /// crash during its reuse explains it.
    pub(super) fn has_gap(&self) -> bool {
        self.has_unknown_segment || self.holes.iter().any(|hole| *hole < self.tail)
    }

    /// Returns whether messages of unknown pages are lost.
    pub(super) fn has_unknown_loss(&self) -> bool {
        self.has_unknown_segment || self.has_lost_sync || !self.holes.is_empty()
    }

    pub(super) fn has_damaged_tail(&self) -> bool {
        self.has_lost_sync || self.flaws.iter().any(|flaw| *flaw >= self.tail)
    }

    /// Returns the holes that may hide the last base of a page.
    pub(super) fn holes_in_use(&self) -> Vec<u64> {
        let is_in_use =
            |hole: &u64| *hole >= self.tail || self.in_use.contains_key(&(hole / SEGMENT));
        self.holes.iter().copied().filter(is_in_use).collect()
    }
}

/// Returns the header of a message at offset `at`, if the damage seems to be in its body alone.
fn header_of_damaged(message: &[u8], segment: u64, at: usize) -> Option<Header> {
    let header = Header::parse(message).filter(|it| it.segment == segment)?;
    let message = message.get(..header.body.end)?;
    // A lost block may begin at the last field, which is the number of the page. It then also
    // covers the start of the body.
    let is_trusted = at % BLOCK_BYTES + header.body.start <= BLOCK_BYTES
        || is_well_formed(header.kind, &message[header.body.clone()])
        || mend::body(&mut message.to_vec(), &header);
    is_trusted.then_some(header)
}

/// Returns the offset and the segment number of the first intact message from `from` on.
fn find_message(bytes: &[u8], from: usize, segment: Option<u64>) -> Option<(usize, u64)> {
    if is_zero(bytes.get(from..)?) {
        return None;
    }
    (from..bytes.len().min(LAST_START + 1)).find_map(|at| {
        let header = Header::parse(&bytes[at..])?;
        // The position of a message must fit in sled's signed numbers.
        let is_wanted = segment
            .map_or(header.segment < i64::MAX as u64 / SEGMENT, |number| number == header.segment);
        (is_wanted && header.is_intact(&bytes[at..])).then_some((at, header.segment))
    })
}
