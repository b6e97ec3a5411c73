//! Validation of a request's read level and session token.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::duration::non_negative;
use quorate_proto::limits::TOKEN_PARTS_MAX;
use quorate_proto::v1::{Failure, ReadLevel, ReadOptions, Reason, SessionToken, SessionTokenPart};
use quorate_raft::GroupId;
use quorate_state_machine::{LogTime, Map};

use crate::history_mark;
use crate::node_context::NodeContext;

/// An upper bound on the size of a valid session token, whose parts take at most 24 bytes each.
const TOKEN_BYTES_MAX: usize = 32 * TOKEN_PARTS_MAX;

/// A validated read level with its parameters.
#[derive(Clone, Debug)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began.
    Linearizable,
    /// Linearizable, provided that clock drift is bounded.
    Lease,
    /// Sees at least the writes that the token covers.
    Session(SessionToken),
    /// Sees every write acknowledged at least this long before the read began.
    Bounded(Duration),
    /// Sees whatever this replica has applied.
    Stale,
    /// Sees exactly the changes up to this time, which is 0 until a fresh cut has been taken.
    Snapshot(LogTime),
}

impl Consistency {
    /// Reads and checks the options of a request in the keyspace with this id.
    ///
    /// # Errors
    /// BAD_LEVEL, BAD_TOKEN or TOKEN_FOREIGN.
    pub fn of(
        node_ctx: &NodeContext,
        keyspace: u32,
        options: Option<&ReadOptions>,
    ) -> Result<Self, Failure> {
        let Some(options) = options else { return Ok(Self::Linearizable) };
        let bad = |field: &str, message: String| {
            let field = field.to_owned();
            Err(Failure { field, ..Failure::of(Reason::BadLevel, message) })
        };
        let Ok(mut level) = ReadLevel::try_from(options.level) else {
            return bad("read.level", format!("read level {} is unknown", options.level));
        };
        let mut max_staleness = options.max_staleness;
        if level == ReadLevel::Unspecified
            && options.keyspace_default
            && let Some(keyspace) = node_ctx.map()?.proto().keyspace(keyspace)
        {
            level = keyspace.settings().default_read();
            max_staleness = keyspace.settings().default_max_staleness;
        }
        if let Some(token) = options.token.as_ref().filter(|_| level != ReadLevel::Session) {
            check_unused_token(token)?;
        }
        if options.at != 0 && level != ReadLevel::Snapshot {
            return bad("read.at", "read.at applies only to the level `snapshot`".to_owned());
        }
        match level {
            ReadLevel::Snapshot => Ok(Self::Snapshot(LogTime(options.at))),
            ReadLevel::Unspecified | ReadLevel::Linearizable => Ok(Self::Linearizable),
            ReadLevel::Stale => Ok(Self::Stale),
            ReadLevel::Eventual => {
                bad("read.level", "the level `eventual` appears only in receipts".to_owned())
            }
            ReadLevel::Session => {
                let token = options.token.clone().unwrap_or_default();
                check_token(node_ctx, &token)?;
                Ok(Self::Session(token))
            }
            ReadLevel::Bounded => {
                let bound = max_staleness.and_then(non_negative);
                match bound.filter(|bound| !bound.is_zero()) {
                    Some(bound) => Ok(Self::Bounded(bound)),
                    None => bad(
                        "read.max_staleness",
                        "a bounded read needs a max_staleness above zero".to_owned(),
                    ),
                }
            }
            ReadLevel::Lease => Ok(Self::Lease),
        }
    }

    pub(super) fn delivered(&self) -> ReadLevel {
        match self {
            Self::Linearizable => ReadLevel::Linearizable,
            Self::Lease => ReadLevel::Lease,
            Self::Session(_) => ReadLevel::Session,
            Self::Bounded(_) => ReadLevel::Bounded,
            Self::Stale => ReadLevel::Stale,
            Self::Snapshot(_) => ReadLevel::Snapshot,
        }
    }
}

/// Returns whether a token covers writes that `shard` may lack. Unlike any other child, that of a
/// recovery does not start with all writes of its parent.
pub(super) fn covers_lost_writes(map: &Map, token: &SessionToken, shard: GroupId) -> bool {
    let is_lost = |token: &SessionToken| token.index_of(shard.0) == SessionToken::LOST_INDEX;
    let keyspace = map.shard(shard).and_then(|it| map.proto().keyspace(it.keyspace));
    let is_current = || token.parts.iter().all(|part| map.shard(GroupId(part.shard)).is_some());
    if keyspace.is_none_or(|it| it.recovered == 0) || is_current() {
        return is_lost(token);
    }
    let mut followed = token.clone();
    followed.parts.sort_by_key(|part| part.shard);
    followed.follow(map.proto());
    // The lineage no longer says which shards have replaced the oldest ones.
    let is_untraceable = |part: &SessionTokenPart| {
        part.index == SessionToken::LOST_INDEX
            && part.shard < shard.0
            && map.shard(GroupId(part.shard)).is_none()
    };
    is_lost(&followed) || followed.parts.iter().any(is_untraceable)
}

/// Bounds a token that the read level ignores: it is still forwarded, once for each remote shard.
fn check_unused_token(token: &SessionToken) -> Result<(), Failure> {
    let bytes = token.encoded_len();
    if bytes <= TOKEN_BYTES_MAX {
        return Ok(());
    }
    let message = format!("read.token is {bytes} bytes long; the limit is {TOKEN_BYTES_MAX} bytes");
    let (field, limit) = ("read.token".to_owned(), TOKEN_BYTES_MAX as u64);
    Err(Failure { field, limit, ..Failure::of(Reason::BadToken, message) })
}

fn check_token(node_ctx: &NodeContext, token: &SessionToken) -> Result<(), Failure> {
    let bad = |field: String, message: String| {
        Err(Failure { field, ..Failure::of(Reason::BadToken, message) })
    };
    if token.parts.len() > TOKEN_PARTS_MAX {
        let message =
            format!("the token has {} parts; the limit is {TOKEN_PARTS_MAX}", token.parts.len());
        let limit = TOKEN_PARTS_MAX as u64;
        return bad("read.token".to_owned(), message).map_err(|bad| Failure { limit, ..bad });
    }
    let mut named = BTreeSet::new();
    for (at, part) in token.parts.iter().enumerate() {
        let field = || format!("read.token.parts[{at}].shard");
        if part.shard == 0 {
            return bad(field(), format!("{} is 0; shards begin with 1", field()));
        }
        if !named.insert(part.shard) {
            return bad(field(), format!("the token names shard {} twice", part.shard));
        }
    }
    let history = node_ctx.map.get().map_or_else(Bytes::new, |map| map.proto().history.clone());
    let foreign = |ours: &Bytes, theirs: &Bytes| !theirs.is_empty() && theirs != ours;
    if foreign(&node_ctx.cluster_id, &token.cluster_id) || foreign(&history, &token.history) {
        let message = "the token belongs to another cluster, or to another history of this one";
        return Err(Failure::of(Reason::TokenForeign, message));
    }
    node_ctx.map.observe_epoch(token.map_epoch);
    history_mark::check(node_ctx, token.history_mark)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{ClusterMap, MapKeyspace, MapShard, ShardLineage};

    use super::*;

    #[test]
    fn only_the_successor_refuses_a_token_and_only_for_lost_writes() {
        let line = ShardLineage { child: 3, parent: 1, lost_from: 10, ..Default::default() };
        let map = Map::new(ClusterMap {
            keyspaces: vec![MapKeyspace { recovered: 1, ..Default::default() }],
            shards: [2, 3].map(|id| MapShard { id, ..Default::default() }).into(),
            lineage: vec![line],
            ..Default::default()
        });
        let lost = SessionToken::LOST_INDEX;
        let cases = [(1, 9, false), (1, 10, true), (3, 10, false), (3, lost, true)];
        for (shard, index, is_lost) in cases {
            let parts = vec![SessionTokenPart { shard, index }];
            let token = SessionToken { parts, ..Default::default() };
            let refuses = |id| covers_lost_writes(&map, &token, GroupId(id));
            assert_eq!([2, 3].map(refuses), [false, is_lost], "{token:?}");
        }
        let shards = vec![MapShard { id: 9, ..Default::default() }];
        let pruned = Map::new(ClusterMap { shards, ..map.proto().clone() });
        for (index, is_lost) in [(9, false), (10, true)] {
            let parts = vec![SessionTokenPart { shard: 1, index }];
            let token = SessionToken { parts, ..Default::default() };
            assert_eq!(covers_lost_writes(&pruned, &token, GroupId(9)), is_lost);
        }
    }
}
