//! Assembles sled's pages from their messages, as far as those can be read.

use std::collections::BTreeMap;

use super::file::SledFile;
use super::mend;
use crate::codec;
use crate::database::segments::{Fields, Header, Kind, SEGMENT};
use crate::error::Result;

/// The page that lists the trees. sled allocates it first, then a counter and the default tree.
pub(super) const TREES_PAGE: u64 = 0;
/// The only leaf of the default tree.
pub(super) const DEFAULT_LEAF: u64 = 2;
/// The root of the default tree.
pub(super) const DEFAULT_ROOT: u64 = 3;

/// The place of a message.
#[derive(Clone, Copy)]
pub(super) struct Fragment {
    pub(super) position: u64,
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// The messages of each page, from its last intact base on.
pub(super) type PageTable = BTreeMap<u64, Vec<Fragment>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Intact,
    /// See [`mend::body`].
    Mended,
    Damaged,
}

struct Message {
    kind: Kind,
    body: Vec<u8>,
    condition: Condition,
}

impl Fragment {
    /// Returns whether sled can read the message.
    pub(super) fn is_intact(&self, file: &SledFile) -> Result<bool> {
        let (bytes, is_readable) = file.read(self.offset, self.len as usize)?;
        Ok(is_readable && Header::of_intact(&bytes, self.position / SEGMENT).is_some())
    }

    fn read(&self, file: &SledFile, page: u64) -> Result<Option<Message>> {
        let (mut bytes, _) = file.read(self.offset, self.len as usize)?;
        let segment = self.position / SEGMENT;
        let intact = Header::of_intact(&bytes, segment).or_else(|| mend::header(&bytes, segment));
        let is_intact = intact.is_some();
        let header = intact
            .or_else(|| Header::parse(&bytes))
            .filter(|it| (it.segment, it.page, it.body.end) == (segment, page, bytes.len()));
        let Some(header) = header else { return Ok(None) };
        let condition = if is_intact {
            Condition::Intact
        } else if mend::body(&mut bytes, &header) {
            Condition::Mended
        } else {
            Condition::Damaged
        };
        bytes.drain(..header.body.start);
        Ok(Some(Message { kind: header.kind, body: bytes, condition }))
    }
}

/// The name and the root page of each tree.
pub(super) type Roots = Vec<(Vec<u8>, u64)>;

/// Returns the newest usable list of trees, and whether it may differ from the last one written.
pub(super) fn roots(file: &SledFile, pages: &PageTable) -> Result<Option<(Roots, bool)>> {
    let parse = |body: &[u8]| {
        let (mut fields, mut roots) = (Fields(body), Roots::new());
        while !fields.0.is_empty() {
            roots.push((fields.bytes()?.to_vec(), fields.number()?));
        }
        Some(roots)
    };
    for (newer, fragment) in pages.get(&TREES_PAGE).into_iter().flatten().rev().enumerate() {
        if let Some(message) = fragment.read(file, TREES_PAGE)?
            && message.condition != Condition::Damaged
            && let Some(roots) = parse(&message.body)
        {
            return Ok(Some((roots, newer > 0 || message.condition != Condition::Intact)));
        }
    }
    Ok(None)
}

/// A leaf or an index page.
#[derive(Default)]
pub(super) struct Node {
    /// The lowest key, which never changes.
    pub(super) low: Vec<u8>,
    /// The end of the keys, or empty for none.
    pub(super) high: Vec<u8>,
    /// The right sibling, or 0 for none.
    pub(super) next: u64,
    /// The lowest key and the page of each child of an index page.
    pub(super) children: Vec<(Vec<u8>, u64)>,
    pub(super) rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The position of the base.
    pub(super) position: u64,
    /// Whether any message of the page is damaged.
    pub(super) is_damaged: bool,
    /// Keys are stored without this many bytes of `low`. A split or a merge changes it.
    prefix_len: usize,
    /// Whether the base is damaged, or may have been replaced by one that is.
    is_base_doubtful: bool,
    /// Whether the rows are being moved to the left sibling.
    is_merging: bool,
    merging_child: u64,
}

impl Node {
    /// Loads a page, unless it is free or nothing is left of it. `holes` are the positions at which
    /// unknown messages are missing.
    ///
    /// Damage may hide a change to any row, and a lost base changes the meaning of later links. The
    /// values in doubt are therefore dropped, except those that carry a checksum of their own.
    pub(super) fn load(
        file: &SledFile,
        pages: &PageTable,
        holes: &[u64],
        page: u64,
    ) -> Result<Option<Self>> {
        // The bounds of this leaf are known, so its links are usable without a base.
        let mut node = (page == DEFAULT_LEAF).then(Self::default);
        for fragment in pages.get(&page).into_iter().flatten() {
            let message = fragment.read(file, page)?;
            let is_link = message.as_ref().is_some_and(|it| it.kind == Kind::Link);
            let mut is_intact = false;
            if let Some(Message { kind, body, condition }) = message {
                if node.is_none() && is_link && is_well_formed(kind, &body) {
                    node = Some(Self::without_base());
                }
                let is_applied = match kind {
                    Kind::Base => Self::parse(&body, fragment.position).map(|it| node = Some(it)),
                    Kind::Link => node.as_mut().and_then(|node| {
                        let since_base = node.position..fragment.position;
                        let is_sure = !node.is_base_doubtful
                            && !holes.iter().any(|hole| since_base.contains(hole));
                        node.apply(&body, is_sure)
                    }),
                    Kind::Free | Kind::Filler => node.take().map(drop),
                };
                is_intact = is_applied.is_some() && condition == Condition::Intact;
            }
            if !is_intact && let Some(node) = &mut node {
                node.is_damaged = true;
                node.is_base_doubtful |= !is_link;
                node.rows.retain(|_, value| is_frame(value));
            }
        }
        Ok(node)
    }

    /// Stands in for a lost base. Its keys are right only if it is the first leaf of its tree, and
    /// only a pointer to a first leaf matches it.
    fn without_base() -> Self {
        Self { is_damaged: true, is_base_doubtful: true, ..Self::default() }
    }

    fn parse(body: &[u8], position: u64) -> Option<Self> {
        let mut fields = Fields(body);
        let mut node = Self {
            next: fields.number()?,
            merging_child: fields.number()?,
            is_merging: fields.byte()? != 0,
            prefix_len: fields.byte()?.into(),
            low: fields.bytes()?.to_vec(),
            high: fields.bytes()?.to_vec(),
            position,
            ..Self::default()
        };
        let (is_index, count) = (fields.byte()? != 0, fields.number()?);
        let keys = (0..count).map(|_| node.key(fields.bytes()?)).collect::<Option<Vec<_>>>()?;
        for key in keys {
            if is_index {
                node.children.push((key, fields.number()?));
            } else {
                node.rows.insert(key, fields.bytes()?.to_vec());
            }
        }
        fields.0.is_empty().then_some(node)
    }

    fn apply(&mut self, link: &[u8], is_sure: bool) -> Option<()> {
        let mut fields = Fields(link);
        match fields.byte()? {
            0 => {
                let (key, value) = (self.key(fields.bytes()?)?, fields.bytes()?);
                if is_sure || is_frame(value) {
                    self.rows.insert(key, value.to_vec());
                } else {
                    self.rows.remove(&key);
                }
            }
            1 => {
                let key = self.key(fields.bytes()?)?;
                self.rows.remove(&key);
            }
            2 => self.merging_child = fields.number()?,
            3 => {
                let merged = std::mem::take(&mut self.merging_child);
                self.children.retain(|(_, child)| *child != merged);
            }
            4 => self.is_merging = true,
            _ => return None,
        }
        Some(())
    }

    /// Completes a stored key, which must belong to this page.
    fn key(&self, suffix: &[u8]) -> Option<Vec<u8>> {
        Some([self.low.get(..self.prefix_len)?, suffix].concat()).filter(|key| self.covers(key))
    }

    pub(super) fn has_base(&self) -> bool {
        self.position > 0
    }

    pub(super) fn is_index(&self) -> bool {
        !self.children.is_empty()
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.low[..] <= *key && (self.high.is_empty() || *key < self.high[..])
    }

    /// Of two leaves that cover a key, the one with the higher rank holds its row. They overlap if
    /// a merge is unfinished, or if a base was lost.
    pub(super) fn rank(&self) -> (bool, u64) {
        (!self.is_merging && !self.is_base_doubtful, self.position)
    }
}

/// Returns whether the lengths in a base, or in a link with a value, add up to that of `body`.
pub(super) fn is_well_formed(kind: Kind, body: &[u8]) -> bool {
    if kind == Kind::Base {
        return Node::parse(body, 0).is_some();
    }
    let mut fields = Fields(body);
    fields.byte() == Some(0) && fields.bytes().and(fields.bytes()).is_some() && fields.0.is_empty()
}

fn is_frame(value: &[u8]) -> bool {
    codec::open_frame(value).is_ok()
}
