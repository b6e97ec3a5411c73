//! Counts the transactions of a run.

use std::fmt;

use quorate_checker::{Request, TxnKind};
use quorate_proto::v1::Reason;

use crate::clients::Completion;

/// How far a run has exercised transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnCounts {
    /// Transactions that committed, including those that only read.
    pub committed: u64,
    /// Those that wrote, and are known to have spanned shards.
    pub cross_shard: u64,
    /// Those that were interactive.
    pub interactive: u64,
    /// Those that read a range.
    pub with_range: u64,
    /// Transactions that were refused with `TIME_AHEAD`.
    pub time_ahead: u64,
    /// The keys of the last transaction across shards.
    pub(crate) last_keys: Vec<String>,
}

impl TxnCounts {
    pub(crate) fn add(&mut self, request: &Request, end: &Completion) {
        match end {
            Completion::Ok(answer) => {
                self.committed += 1;
                self.interactive += u64::from(request.transaction == Some(TxnKind::Interactive));
                self.with_range += u64::from(request.scan.is_some());
                if answer.cross_shard {
                    self.cross_shard += 1;
                    self.last_keys = answer.rows().map(|row| row.key.clone()).collect();
                }
            }
            Completion::Fail(reason) => {
                self.time_ahead += u64::from(reason == Reason::TimeAhead.name());
            }
            Completion::Info(..) | Completion::Malformed(_) => {}
        }
    }
}

impl fmt::Display for TxnCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TxnCounts { committed, cross_shard, interactive, with_range, time_ahead, .. } = self;
        write!(
            f,
            "transactions: {committed} committed, {cross_shard} writing across shards, \
             {interactive} interactive, {with_range} with a range; {time_ahead} TIME_AHEAD"
        )
    }
}
