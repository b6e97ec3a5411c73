//! Session tokens: merging and lookup.

use crate::v1::{ClusterMap, Receipt, SessionToken, SessionTokenPart};

/// The error returned when merging tokens from different clusters or histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForeignToken;

impl std::fmt::Display for ForeignToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the session token belongs to another cluster or history")
    }
}

impl std::error::Error for ForeignToken {}

impl SessionToken {
    /// The index of a part whose writes the recovery of its shard may have lost.
    pub const LOST_INDEX: u64 = i64::MAX as u64 - 1;

    /// Merges `other` into this token, keeping the later log time and each shard's higher index,
    /// and sorting the parts by shard. An empty token adopts the cluster and history of `other`.
    ///
    /// # Errors
    /// Fails, leaving this token unchanged, if the clusters or histories differ.
    pub fn merge(&mut self, other: &SessionToken) -> Result<(), ForeignToken> {
        if other.parts.is_empty() && other.cluster_id.is_empty() {
            return Ok(());
        }
        if self.cluster_id.is_empty() && self.parts.is_empty() {
            self.cluster_id = other.cluster_id.clone();
            self.history = other.history.clone();
        } else if self.cluster_id != other.cluster_id || self.history != other.history {
            return Err(ForeignToken);
        }
        self.map_epoch = self.map_epoch.max(other.map_epoch);
        self.log_time = self.log_time.max(other.log_time);
        self.history_mark = self.history_mark.max(other.history_mark);
        if !self.parts.is_sorted_by(|a, b| a.shard < b.shard) {
            let unsorted = std::mem::take(&mut self.parts);
            for part in unsorted {
                self.raise(part.shard, part.index);
            }
        }
        for part in &other.parts {
            self.raise(part.shard, part.index);
        }
        Ok(())
    }

    /// Replaces the parts for split or merged shards with parts for their successors in `map`, so
    /// that the token does not accumulate retired shards. The parts must be sorted by shard.
    pub fn follow(&mut self, map: &ClusterMap) {
        let mut ended = std::collections::BTreeSet::new();
        for line in &map.lineage {
            for (parent, index) in
                [(line.parent, line.parent_index), (line.second_parent, line.second_parent_index)]
            {
                if let Ok(at) = self.parts.binary_search_by_key(&parent, |part| part.shard) {
                    let seen = self.parts[at].index;
                    let is_lost = seen == Self::LOST_INDEX || (1..=seen).contains(&line.lost_from);
                    self.raise(line.child, if is_lost { Self::LOST_INDEX } else { index });
                    self.map_epoch = self.map_epoch.max(line.map_epoch);
                    ended.insert(parent);
                }
            }
        }
        self.parts.retain(|part| !ended.contains(&part.shard));
    }

    /// Returns the index observed for `shard`, or 0 if none. The parts need not be sorted.
    #[must_use]
    pub fn index_of(&self, shard: u64) -> u64 {
        let of_shard = self.parts.iter().filter(|p| p.shard == shard);
        of_shard.map(|p| p.index).max().unwrap_or(0)
    }

    /// Creates a token for the shard, index and log time in `receipt`.
    #[must_use]
    pub fn of_receipt(cluster_id: bytes::Bytes, receipt: &Receipt) -> Self {
        Self {
            cluster_id,
            history: receipt.history.clone(),
            map_epoch: receipt.map_epoch,
            parts: vec![SessionTokenPart { shard: receipt.shard, index: receipt.index }],
            log_time: receipt.log_time,
            history_mark: receipt.history_mark,
        }
    }

    /// Raises the index for `shard` to at least `index`. The parts must be sorted by shard.
    fn raise(&mut self, shard: u64, index: u64) {
        match self.parts.binary_search_by_key(&shard, |p| p.shard) {
            Ok(i) => self.parts[i].index = self.parts[i].index.max(index),
            Err(i) => self.parts.insert(i, SessionTokenPart { shard, index }),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;

    use super::*;

    fn token(cluster: &'static str, epoch: u64, parts: &[(u64, u64)]) -> SessionToken {
        let part = |(shard, index): &(u64, u64)| SessionTokenPart { shard: *shard, index: *index };
        SessionToken {
            cluster_id: Bytes::from_static(cluster.as_bytes()),
            history: Bytes::from_static(b"h"),
            map_epoch: epoch,
            parts: parts.iter().map(part).collect(),
            ..SessionToken::default()
        }
    }

    #[test]
    fn a_token_follows_splits_and_merges() {
        let line = |child, parent, parent_index, second_parent| crate::v1::ShardLineage {
            child,
            parent,
            parent_index,
            second_parent,
            map_epoch: child,
            ..Default::default()
        };
        let lineage = vec![line(3, 1, 10, 0), line(4, 1, 10, 0), line(5, 4, 20, 2)];
        let mut token = SessionToken::default();
        token.raise(1, 7);
        token.raise(3, 15);
        token.follow(&ClusterMap { lineage, ..ClusterMap::default() });
        let parts: Vec<_> = token.parts.iter().map(|part| (part.shard, part.index)).collect();
        assert_eq!((parts, token.map_epoch), (vec![(3, 15), (5, 20)], 5));
    }

    /// Clients keep tokens between processes and versions.
    #[test]
    fn the_bytes_are_fixed() {
        let token = token("c", 3, &[(5, 300), (6, 1)]);
        // Cluster, history, epoch of the map, parts.
        let expected =
            b"\x0a\x01c\x12\x01h\x18\x03\x22\x05\x08\x05\x10\xac\x02\x22\x04\x08\x06\x10\x01";
        assert_eq!(token.encode_to_vec(), expected);
        assert_eq!(SessionToken::decode(&expected[..]), Ok(token));
    }

    #[test]
    fn merge_takes_the_greater_of_each_shard() {
        let mut a = token("c", 3, &[(5, 10), (2, 7), (2, 9)]);
        a.merge(&token("c", 2, &[(9, 1), (5, 4), (2, 8)])).unwrap();
        assert_eq!(a, token("c", 3, &[(2, 9), (5, 10), (9, 1)]));
        a.merge(&token("c", 4, &[(5, 11)])).unwrap();
        assert_eq!(a.index_of(5), 11);
        assert_eq!(a.index_of(6), 0);
        assert_eq!(a.map_epoch, 4);
    }

    #[test]
    fn merge_takes_the_later_log_time() {
        let mut merged = SessionToken::default();
        // Tokens of older nodes have no log time.
        for (log_time, expected) in [(7, 7), (0, 7), (9, 9), (8, 9)] {
            let receipt = Receipt { shard: 1, log_time, ..Receipt::default() };
            merged.merge(&SessionToken::of_receipt("c".into(), &receipt)).unwrap();
            assert_eq!(merged.log_time, expected);
        }
    }

    #[test]
    fn merging_with_an_empty_token_gives_the_other_one() {
        let mut empty = SessionToken::default();
        empty.merge(&token("c", 1, &[(1, 1)])).unwrap();
        assert_eq!(empty, token("c", 1, &[(1, 1)]));
        empty.merge(&SessionToken::default()).unwrap();
        assert_eq!(empty, token("c", 1, &[(1, 1)]));
    }

    #[test]
    fn foreign_tokens_do_not_merge() {
        let mut a = token("c", 1, &[(1, 1)]);
        assert_eq!(a.merge(&token("d", 9, &[(1, 5)])), Err(ForeignToken));
        let mut other_history = token("c", 9, &[(1, 5)]);
        other_history.history = Bytes::from_static(b"i");
        assert_eq!(a.merge(&other_history), Err(ForeignToken));
        assert_eq!(a, token("c", 1, &[(1, 1)]));
    }
}
