//! Conversions to and from the messages of the `Journal` service.

use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::replica::{Ack, Push};
use quorate_crdt::{Applied, Effect, Malformed, Rejected, Update, dots_from_proto, dots_to_proto};
use quorate_proto::raft::v1::propose_crdt_response::Result as Proposed;
use quorate_proto::raft::v1::{CrdtRejection, JournalAck, JournalPush, ProposeCrdtResponse};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;

use crate::proposal::Committed;

pub(crate) fn encode_push(shard: GroupId, receiver: u64, push: &Push) -> JournalPush {
    JournalPush {
        shard: shard.0,
        sender: push.sender,
        receiver,
        held: dots_to_proto(push.held.iter().copied()),
        updates: push.updates.iter().map(|update| update.to_proto()).collect(),
    }
}

pub(crate) fn decode_push(push: JournalPush) -> Result<Push, Malformed> {
    let updates = push.updates.into_iter().map(|update| Update::from_proto(update).map(detach));
    let updates = updates.collect::<Result<_, _>>()?;
    Ok(Push { sender: push.sender, held: dots_from_proto(&push.held), updates })
}

/// Copies an update out of its request. In a shard that cannot settle, it would otherwise keep the
/// updates of all other shards in memory, outside the budget.
fn detach(mut update: Update) -> Arc<Update> {
    update.key = Bytes::copy_from_slice(&update.key);
    for delta in &mut update.deltas {
        delta.member = Bytes::copy_from_slice(&delta.member);
        if let Effect::Write { value, .. } = &mut delta.effect {
            *value = Bytes::copy_from_slice(value);
        }
    }
    Arc::new(update)
}

pub(crate) fn encode_ack(ack: Option<Ack>) -> JournalAck {
    let Some(ack) = ack else { return JournalAck { absent: true, ..JournalAck::default() } };
    JournalAck {
        absent: false,
        held: dots_to_proto(ack.held),
        settled: dots_to_proto(ack.settled),
        sender_closed: ack.is_sender_closed,
    }
}

pub(crate) fn decode_ack(ack: &JournalAck) -> Option<Ack> {
    (!ack.absent).then(|| Ack {
        held: dots_from_proto(&ack.held),
        settled: dots_from_proto(&ack.settled),
        is_sender_closed: ack.sender_closed,
    })
}

pub(crate) fn encode_outcome(outcome: Result<Committed, Failure>) -> ProposeCrdtResponse {
    let index = outcome.as_ref().map_or(0, |committed| committed.index);
    let result = match outcome.map(|committed| committed.result) {
        Err(failure) => Some(Proposed::Failure(failure)),
        Ok(Err(rejected)) => Some(Proposed::Rejected(encode_rejection(rejected).into())),
        Ok(Ok(Applied::Done | Applied::Settled { .. })) => None,
        Ok(Ok(Applied::Frozen { index })) => Some(Proposed::FrozenAt(index)),
        Ok(Ok(Applied::Sealed)) => Some(Proposed::Sealed(true)),
        Ok(Ok(Applied::Erased { more })) => Some(Proposed::Erasing(more)),
        Ok(Ok(Applied::Claimed { amount })) => {
            Some(Proposed::Claimed(amount.to_be_bytes().to_vec().into()))
        }
    };
    ProposeCrdtResponse { index, result }
}

pub(crate) fn decode_outcome(response: ProposeCrdtResponse) -> Result<Committed, Failure> {
    let malformed = || Failure::of(Reason::OutcomeUnknown, "the leader's response is malformed");
    let result = match response.result {
        Some(Proposed::Failure(failure)) => return Err(failure),
        Some(Proposed::Rejected(number)) => Err(decode_rejection(number).ok_or_else(malformed)?),
        None => Ok(Applied::Done),
        Some(Proposed::FrozenAt(index)) => Ok(Applied::Frozen { index }),
        Some(Proposed::Sealed(_)) => Ok(Applied::Sealed),
        Some(Proposed::Erasing(more)) => Ok(Applied::Erased { more }),
        Some(Proposed::Claimed(amount)) => {
            let amount = amount[..].try_into().map_err(|_| malformed())?;
            Ok(Applied::Claimed { amount: u128::from_be_bytes(amount) })
        }
    };
    Ok(Committed { index: response.index, result })
}

fn encode_rejection(rejected: Rejected) -> CrdtRejection {
    match rejected {
        Rejected::Unsettled => CrdtRejection::Unsettled,
        Rejected::WriterClosed => CrdtRejection::WriterClosed,
        Rejected::TooManyWriters => CrdtRejection::TooManyWriters,
        Rejected::TooManyKeys => CrdtRejection::TooManyKeys,
        Rejected::Erasing => CrdtRejection::Erasing,
        Rejected::NotFrozen => CrdtRejection::NotFrozen,
        Rejected::NotSealed => CrdtRejection::NotSealed,
    }
}

fn decode_rejection(number: i32) -> Option<Rejected> {
    Some(match CrdtRejection::try_from(number).ok()? {
        CrdtRejection::Unspecified => return None,
        CrdtRejection::Unsettled => Rejected::Unsettled,
        CrdtRejection::WriterClosed => Rejected::WriterClosed,
        CrdtRejection::TooManyWriters => Rejected::TooManyWriters,
        CrdtRejection::TooManyKeys => Rejected::TooManyKeys,
        CrdtRejection::Erasing => Rejected::Erasing,
        CrdtRejection::NotFrozen => Rejected::NotFrozen,
        CrdtRejection::NotSealed => Rejected::NotSealed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_of_a_proposal_survives_the_wire() {
        let applied = [
            Applied::Done,
            Applied::Frozen { index: 4 },
            Applied::Sealed,
            Applied::Erased { more: false },
            Applied::Claimed { amount: u128::MAX - 1 },
        ];
        let rejected = (1..).map_while(decode_rejection).map(Err);
        for result in applied.into_iter().map(Ok).chain(rejected) {
            let outcome = Ok(Committed { index: 9, result });
            assert_eq!(decode_outcome(encode_outcome(outcome.clone())), outcome);
        }
    }

    #[test]
    fn a_malformed_outcome_is_unknown() {
        for result in [Proposed::Rejected(99), Proposed::Claimed("short".into())] {
            let outcome = decode_outcome(ProposeCrdtResponse { index: 1, result: Some(result) });
            assert_eq!(outcome.unwrap_err().reason(), Reason::OutcomeUnknown);
        }
    }
}
