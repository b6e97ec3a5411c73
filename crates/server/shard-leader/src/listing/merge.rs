//! Combines the reports of all nodes into one entry per transaction.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::raft::v1::ListIntentsResponse;
use quorate_proto::v1::{ListTransactionsResponse, PreparedTransaction};

use super::report::{DETAILS_MAX, take_fitting};

/// Merges `reports`, which should cover the `unreported` shards.
pub(super) fn merge(
    mut unreported: BTreeSet<u64>,
    reports: impl IntoIterator<Item = ListIntentsResponse>,
) -> ListTransactionsResponse {
    let (mut by_id, mut committed, mut more) = (BTreeMap::new(), BTreeSet::new(), false);
    for report in reports {
        more |= report.more;
        for shard in &report.shards {
            unreported.remove(shard);
        }
        for part in report.transactions {
            if part.committed {
                committed.insert(part.id);
            } else if let Some(known) = by_id.get_mut(&part.id) {
                add(known, part);
            } else {
                by_id.insert(part.id.clone(), part);
            }
        }
    }
    let mut transactions: Vec<_> = by_id.into_values().filter(|it| !it.shards.is_empty()).collect();
    for transaction in &mut transactions {
        transaction.committed = committed.contains(&transaction.id);
        transaction.shards.sort_unstable();
    }
    transactions.sort_by_key(|transaction| Reverse(age(transaction)));
    let (transactions, is_cut) = take_fitting(transactions);
    let unreachable_shards = unreported.into_iter().collect();
    ListTransactionsResponse { transactions, unreachable_shards, more: more || is_cut }
}

/// Adds the entry of one replica. The replicas of a shard share intents, but not waiters.
fn add(known: &mut PreparedTransaction, part: PreparedTransaction) {
    if age(&part) > age(known) {
        known.age = part.age;
    }
    if !part.shards.iter().any(|shard| known.shards.contains(shard)) {
        known.shards.extend(part.shards);
        known.intent_count += part.intent_count;
        known.intents.extend(part.intents);
        known.intents.sort_by_key(|intent| intent.shard);
        known.intents.truncate(DETAILS_MAX);
    }
    known.waiter_count += part.waiter_count;
    known.waiters.extend(part.waiters);
    known.waiters.sort_by_key(|waiter| Reverse(waiter.waited.and_then(non_negative)));
    known.waiters.truncate(DETAILS_MAX);
}

fn age(transaction: &PreparedTransaction) -> Option<Duration> {
    transaction.age.and_then(non_negative)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn part(id: u64, shard: u64, age_secs: u64) -> PreparedTransaction {
        PreparedTransaction {
            id: id.to_string().into(),
            age: Duration::from_secs(age_secs).try_into().ok(),
            shards: vec![shard],
            intent_count: 2,
            waiter_count: 1,
            ..Default::default()
        }
    }

    fn report(shard: u64, transactions: Vec<PreparedTransaction>) -> ListIntentsResponse {
        ListIntentsResponse { transactions, shards: vec![shard], more: false }
    }

    #[test]
    fn intents_count_once_per_shard_and_waiters_once_per_replica() {
        let reports = [(2, 1), (1, 5), (2, 1)].map(|(at, age)| report(at, vec![part(7, at, age)]));
        let list = merge([1, 2, 3].into(), reports);
        let (shards, intent_count, waiter_count) = (vec![1, 2], 4, 3);
        let merged = PreparedTransaction { shards, intent_count, waiter_count, ..part(7, 1, 5) };
        assert_eq!((list.transactions, list.unreachable_shards), (vec![merged], vec![3]));
    }

    #[test]
    fn a_decision_is_listed_only_with_its_intents() {
        let decision = |id| PreparedTransaction { committed: true, ..part(id, 2, 0) };
        let reports = [report(1, vec![decision(7), decision(8)]), report(2, vec![part(7, 2, 0)])];
        assert_eq!(merge([1, 2].into(), reports).transactions, [decision(7)]);
    }

    #[test]
    fn a_reservation_adds_its_waiters_to_the_intents_in_other_shards() {
        let reserved =
            |id| PreparedTransaction { shards: Vec::new(), intent_count: 0, ..part(id, 1, 0) };
        let reports = [report(1, vec![reserved(7), reserved(8)]), report(2, vec![part(7, 2, 3)])];
        let merged = PreparedTransaction { waiter_count: 2, ..part(7, 2, 3) };
        assert_eq!(merge([1, 2].into(), reports).transactions, [merged]);
    }

    #[test]
    fn a_long_list_keeps_the_oldest_transactions() {
        let large = |id| PreparedTransaction { anchor: vec![0; 4096].into(), ..part(id, 1, id) };
        let list = merge([1].into(), [report(1, (0..1_000).map(large).collect())]);
        assert!(list.more && list.encoded_len() < 2 << 20);
        assert_eq!(list.transactions[0].id, "999");
    }
}
