//! Builds the state of a shard whose newest log belongs to a damaged replica.
//!
//! The checkpoints of all replicas are taken in the order of their indexes. Each is replayed up to
//! the next, whose holes it fills, and the digest in that one's header proves the result. The last
//! is replayed to the end of the newest log. What is then still unknown is lost.

mod losses;
mod replay;
mod rows;
mod sources;
mod spans;
#[cfg(test)]
mod tests;
mod values;
mod write;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_proto::raft::v1::ModeSettings;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::MapKeyspace;
use quorate_raft::{EntryKind, LogId, Membership, NodeId, Replica};
use quorate_state_machine::salvage::{history_key, mode_row};
use quorate_state_machine::{ApplyError, DecodeError, ModeState, Ownership, Watermark, ledger_key};
use quorate_storage::{RowKind, ShardInit};

use self::replay::{load, replay};
use self::rows::{HISTORY_KINDS, Rows};
pub(super) use self::sources::Participant;
use self::sources::{Chain, End, Found, Position, Source};
use self::values::Values;
use crate::offline::inspect::LogTip;

/// A shard's state at the end of the newest usable log. It reads from the survivors' copies.
pub(super) struct Salvaged {
    /// The node of the replica that has that log.
    pub node: u64,
    /// That replica, as the only voter.
    pub init: ShardInit,
    pub tip: LogTip,
    pub loss: Loss,
    rows: Rows,
    values: Values,
    restarts_history: bool,
    /// The value of the revision counter, if there is one.
    revision: u64,
}

/// What a shard has lost to damage.
#[derive(Clone, Default)]
pub(super) struct Loss {
    pub keys: Vec<KeyRange>,
    /// The kinds of other records of which some are lost, in the operator's words.
    pub records: Vec<&'static str>,
    /// Whether leases or transactions are among those.
    pub has_pending: bool,
    /// The index and the log time after which writes to any key may be lost.
    pub after: Option<(u64, u64)>,
    /// Whether no header describes the rows from which the log was replayed.
    pub is_unverified: bool,
}

impl Loss {
    /// Returns whether an acknowledged write may be missing.
    pub fn has_writes(&self) -> bool {
        !self.keys.is_empty() || self.has_pending || self.after.is_some()
    }
}

/// The replicas of a shard, after their checkpoints were read.
pub(super) struct Remains {
    found: Found,
    init: ShardInit,
}

impl Remains {
    /// Returns `None` if there is no participant.
    pub fn read(participants: Vec<Participant<'_>>) -> Result<Option<Self>, ApplyError> {
        let Some(init) = participants.first().map(|it| it.init.clone()) else { return Ok(None) };
        let mut found = Found::default();
        participants.into_iter().try_for_each(|participant| found.add(participant))?;
        // As in an election (Raft paper §5.4.1).
        found.ends.sort_by_key(|end| Reverse((end.at.id, end.has_labels, end.entries.len())));
        Ok(Some(Self { found, init }))
    }

    /// Returns the last entry that the replica on each node is known to have had.
    pub fn ends(&self) -> BTreeMap<u64, LogId> {
        self.found.ends.iter().rev().map(|end| (end.node, end.at.id)).collect()
    }

    /// Builds the newest possible state, unless it would not be newer than `healthy`.
    pub fn salvage(
        self,
        keyspace: &MapKeyspace,
        healthy: Option<LogId>,
    ) -> Result<Option<Salvaged>, ApplyError> {
        let Self { mut found, mut init } = self;
        if let Some(header) = found.sources.iter().find_map(|source| source.header.as_ref()) {
            (init.span, init.shard_epoch) = (header.span.clone(), header.shard_epoch);
        }
        // A log that reaches back to the first entry needs no checkpoint.
        let (rows, at) = (Rows::empty(init.span.keyspace()), Position::default());
        found.sources.push(Source { rows, at, header: None, unverified: None });
        let newer = found.ends.iter().take_while(|end| end.at.id > healthy.unwrap_or_default());
        let chosen = newer.map(|end| found.chain(end)).enumerate().find(|(_, chain)| {
            found.sources.iter().any(|source| chain.offset_after(source.at.id).is_some())
        });
        let Some((best, chain)) = chosen else { return Ok(None) };
        let Found { sources, mut ends, checkpoints } = found;
        let logs = ends.iter().map(|end| end.entries.clone()).collect();
        let mut values = Values { checkpoints, logs, ..Values::default() };
        let ownership = Ownership {
            shard: init.group.0,
            shard_epoch: init.shard_epoch,
            span: init.span.clone(),
        };
        let Some(mut source) = combine(sources, &chain, &mut values, &ownership)? else {
            return Ok(None);
        };
        let entries = &chain.entries[chain.offset_after(source.at.id).unwrap_or_default()..];
        let uncertain = replay(&mut source.rows, &mut values, &ownership, entries)?;
        let before = |at: usize| entries[..at].last().map_or(source.at, Position::of);
        let certain = source.unverified.or(uncertain.map(before));
        if let Some(change) = chain.entries.iter().rfind(|it| it.kind == EntryKind::Membership) {
            init.membership = Membership::decode(&change.payload)
                .map_err(|error| DecodeError::new("a membership entry", error.to_string()))?;
        } else if let Some(header) = &source.header {
            init.membership = header.membership.clone();
        }
        let is_unverified = source.unverified.is_some();
        let state = State { rows: source.rows, values, ownership, certain, is_unverified };
        state.finish(&ends.swap_remove(best), init, keyspace).map(Some)
    }
}

/// Returns the newest state that `chain` continues, with its holes filled from all others.
fn combine(
    mut sources: Vec<Source>,
    chain: &Chain,
    values: &mut Values,
    ownership: &Ownership,
) -> Result<Option<Source>, ApplyError> {
    let offset = |source: &Source| chain.offset_after(source.at.id);
    if !sources.iter().any(|source| source.unverified.is_none() && offset(source).is_some()) {
        return Ok(sources.into_iter().filter(|it| offset(it).is_some()).max_by_key(offset));
    }
    sources.retain(|source| source.unverified.is_none());
    // Those that the chain does not continue come first, and can only supply guesses.
    sources.sort_by_key(|source| (offset(source), source.at.id));
    let mut combined: Option<Source> = None;
    for mut source in sources {
        if let Some(mut older) = combined {
            match offset(&older).zip(offset(&source)) {
                Some((from, to)) => {
                    replay(&mut older.rows, values, ownership, &chain.entries[from..to])?;
                }
                None => older.rows.is_exact &= older.at.id == source.at.id,
            }
            source.rows.rest_on(older.rows)?;
        }
        combined = Some(source);
    }
    Ok(combined)
}

/// A shard's rows at the end of its log.
struct State {
    rows: Rows,
    values: Values,
    ownership: Ownership,
    /// The position after which writes to any key may be lost.
    certain: Option<Position>,
    is_unverified: bool,
}

impl State {
    /// Gives up what is still unknown.
    fn finish(
        self,
        end: &End,
        mut init: ShardInit,
        keyspace: &MapKeyspace,
    ) -> Result<Salvaged, ApplyError> {
        let Self { mut rows, values, ownership, certain, is_unverified } = self;
        if keyspace.is_crdt() && rows.get(&ledger_key())?.is_none() {
            // Nothing would tell which updates the cells reflect.
            return Err(DecodeError::new("the ledger of a CRDT shard", "no replica has it").into());
        }
        let mode = ModeState { mode: keyspace.mode(), epoch: keyspace.mode_epoch, round: 0 };
        let (key, row) = mode_row(mode);
        if mode.epoch > 0 && rows.get(&key)?.is_none() {
            rows.written.insert(key.as_bytes().to_vec(), Some((key, row)));
        }
        let lacks_old_value = losses::erase_keys_without_values(&mut rows, &values)?;
        let keys = losses::lost_keys(&mut rows, &init.span, keyspace.is_crdt())?;
        let lacks = |kinds: &[RowKind]| kinds.iter().any(|kind| rows.unknown.has_kind(*kind));
        let restarts_history = !keys.is_empty()
            || lacks_old_value
            || lacks(&HISTORY_KINDS)
            || !rows.is_exact
            || certain.is_some();

        let machine = load(&rows, &ownership)?;
        let Position { id: last, stamp } = end.at;
        let Watermark { intents, mode, crdt, history, .. } = machine.watermark(last, stamp);
        let had_history = history.recording || rows.get(&history_key())?.is_none();
        let (leases, locks) =
            (lacks(&[RowKind::Lease]), lacks(&[RowKind::Intent, RowKind::Decision]));
        let records = [
            ("its change history", restarts_history && had_history),
            ("deduplication records", lacks(&[RowKind::Session])),
            ("leases", leases),
            ("unfinished transactions", locks),
        ];
        let loss = Loss {
            keys,
            records: records.into_iter().filter(|it| it.1).map(|it| it.0).collect(),
            has_pending: leases || locks,
            after: certain.map(|it| (it.id.index.0, it.stamp)),
            is_unverified,
        };
        let alone = Membership::of_voters([Replica { id: end.replica, node: NodeId(end.node) }]);
        let sessions = machine.sessions().into_iter().flat_map(|all| all.highest_sequences());
        let tip = LogTip {
            last,
            stamp,
            members: std::mem::replace(&mut init.membership, alone),
            sessions: sessions.collect(),
            attempts: intents.iter().map(|holder| holder.attempt.clone()).collect(),
            ledger: crdt,
            mode: ModeSettings { mode: mode.mode.into(), mode_epoch: mode.epoch },
        };
        init.replica = end.replica;
        let (node, revision) = (end.node, history.revision_at(0));
        Ok(Salvaged { node, init, tip, loss, rows, values, restarts_history, revision })
    }
}
