//! Turns a client's changes into deltas, given the cells that the writer sees.

use bytes::Bytes;
use quorate_proto::v1::{CrdtType, Failure, Reason};

use crate::cell::Cell;
use crate::dot::Dot;
use crate::limits::{CHANGES_MAX, SIBLING_BYTES_MAX, SIBLINGS_MAX};
use crate::request::{Change, Changes};
use crate::rows::Rows;
use crate::schema::has_members;
use crate::update::{Delta, Effect};
use crate::view::View;

/// The logical steps in one millisecond of hybrid time.
const TICKS_PER_MS: u64 = 1 << 16;

/// Why a writer did not make an update.
#[derive(Clone, Debug, PartialEq)]
pub enum Refusal {
    /// The request fails.
    Failed(Failure),
    /// The subtraction can be retried after a transfer or claim.
    NeedsRights {
        /// The rights that the writer lacks.
        missing: u64,
    },
}

impl Refusal {
    fn over_limit(reason: Reason, limit: usize, message: String) -> Self {
        Self::Failed(Failure { limit: limit as u64, ..Failure::of(reason, message) })
    }
}

impl<R: Rows> View<'_, R> {
    /// Returns the deltas of an update by `writer`.
    ///
    /// The view must have [`Changes::context_dots`] and all earlier updates of the writer, durable
    /// or not. The update must depend on everything in the view.
    pub fn prepare(
        &mut self,
        changes: &Changes,
        writer: u64,
        now_ms: u64,
    ) -> Result<Result<Vec<Delta>, Refusal>, R::Error> {
        let (key, crdt_type) = (changes.key(), self.schema.crdt_type);
        if self.rejects_updates(key)? {
            let message = "the key is sealed or being sealed; erase it to use it again";
            return Ok(Err(Refusal::Failed(Failure::of(Reason::Sealed, message))));
        }
        let mut deltas = Vec::with_capacity(changes.changes.len());
        for change in &changes.changes {
            if has_members(crdt_type) && change.member.is_empty() {
                return self.remove_members(key, change);
            }
            let cell = match change.effect {
                // These do not depend on the state.
                Effect::Count(_) | Effect::Escrow(0..) | Effect::Insert => Cell::default(),
                _ => self.cell(key, &change.member)?,
            };
            let delta = delta_of(crdt_type, change, &cell, now_ms);
            if let Err(refusal) = check(&delta, &cell, writer) {
                return Ok(Err(refusal));
            }
            if delta.effect != Effect::None || !delta.removed.is_empty() {
                deltas.push(delta);
            }
        }
        Ok(Ok(deltas))
    }

    /// Returns a delta that gives away half of the rights of `from`, or up to `wanted` if that is
    /// more. The view must have all earlier updates of `from`.
    pub fn prepare_transfer(
        &mut self,
        key: &[u8],
        from: u64,
        to: u64,
        wanted: u64,
    ) -> Result<Option<Delta>, R::Error> {
        let own = saturate(self.cell(key, &[])?.rights(from));
        let amount = wanted.clamp(own / 2, own);
        if amount == 0 || from == to || self.rejects_updates(key)? {
            return Ok(None);
        }
        let effect = Effect::Transfer { to, amount };
        Ok(Some(Delta { member: Bytes::new(), removed: Vec::new(), effect }))
    }

    fn rejects_updates(&mut self, key: &[u8]) -> Result<bool, R::Error> {
        Ok(self.ledger.frozen.contains_key(key) || self.is_sealed(key)?)
    }

    fn remove_members(
        &mut self,
        key: &[u8],
        change: &Change,
    ) -> Result<Result<Vec<Delta>, Refusal>, R::Error> {
        let mut deltas = Vec::new();
        self.members_while(key, &[], |member, cell| {
            let (member, removed) = (Bytes::copy_from_slice(member), observed(change, &cell));
            deltas.push(Delta { member, removed, effect: Effect::None });
            deltas.len() <= CHANGES_MAX
        })?;
        if deltas.len() > CHANGES_MAX {
            let message = format!(
                "the key has more than {CHANGES_MAX} members, the limit of one update; remove them \
                 by name, or erase the key"
            );
            return Ok(Err(Refusal::over_limit(Reason::TooLarge, CHANGES_MAX, message)));
        }
        deltas.retain(|delta| !delta.removed.is_empty());
        Ok(Ok(deltas))
    }
}

fn delta_of(crdt_type: CrdtType, change: &Change, cell: &Cell, now_ms: u64) -> Delta {
    let (mut effect, mut removed) = (change.effect.clone(), observed(change, cell));
    match (&mut effect, crdt_type) {
        (Effect::Write { .. }, CrdtType::Register) if change.context.is_none() => removed.clear(),
        (Effect::Write { time, .. }, CrdtType::Lww | CrdtType::Map) => {
            // It also beats the visible siblings that its context leaves in place.
            let after_visible = cell.winner().map_or(0, |it| it.time.saturating_add(1));
            *time = now_ms.saturating_mul(TICKS_PER_MS).max(after_visible);
        }
        _ => {}
    }
    Delta { member: change.member.clone(), removed, effect }
}

/// Returns the siblings that the change's context names, or all if it has none.
fn observed(change: &Change, cell: &Cell) -> Vec<Dot> {
    let is_named = |dot: &Dot| change.context.as_ref().is_none_or(|dots| dots.contains(dot));
    cell.siblings.keys().copied().filter(is_named).collect()
}

fn check(delta: &Delta, cell: &Cell, writer: u64) -> Result<(), Refusal> {
    match delta.effect {
        Effect::Escrow(amount @ ..0) => {
            let missing = saturate((-i128::from(amount)).saturating_sub(cell.rights(writer)));
            if missing == 0 { Ok(()) } else { Err(Refusal::NeedsRights { missing }) }
        }
        // Concurrent writers can exceed the limits together, so only growth is refused.
        Effect::Write { ref value, .. } => {
            let freed = delta.removed.iter().map(|dot| cell.siblings[dot].value.len()).sum();
            let growth = value.len().saturating_sub(freed);
            let (limit, unit) = if delta.removed.is_empty() && cell.siblings.len() >= SIBLINGS_MAX {
                (SIBLINGS_MAX, "siblings")
            } else if growth > 0 && cell.value_bytes() + growth > SIBLING_BYTES_MAX {
                (SIBLING_BYTES_MAX, "bytes of siblings")
            } else {
                return Ok(());
            };
            let message = format!(
                "the write would exceed the limit of {limit} {unit}; read the key, and write with \
                 the context of that read to replace them"
            );
            Err(Refusal::over_limit(Reason::TooManySiblings, limit, message))
        }
        _ => Ok(()),
    }
}

fn saturate(number: i128) -> u64 {
    number.clamp(0, u64::MAX.into()) as u64
}
