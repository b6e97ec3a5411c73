//! What libFuzzer drives, as plain functions. Those of the transport's tests replay with them what
//! it has found worth keeping.

use prost::Message;
use quorate_proto::raft::v1::Envelope;

use super::convert;
use super::steps::{Step, play};

/// Bytes of a peer: they are a message, which then is the same after another journey, or refused.
pub fn message(data: &[u8]) {
    if let Ok(wire) = Envelope::decode(data)
        && let Ok(envelope) = convert::from_wire(wire)
    {
        let again = convert::from_wire(convert::to_wire(envelope.clone()));
        assert_eq!(again, Ok(envelope));
    }
}

/// Messages of any peer, sound or not, at a replica in any role, with whatever else may happen to
/// it in between. Each step has a byte for its kind, one for its length, and that many bytes.
pub fn step(data: &[u8]) {
    let Some((first, mut rest)) = data.split_first() else { return };
    let mut steps = Vec::new();
    while let [kind, length, after @ ..] = rest {
        let (bytes, next) = after.split_at(after.len().min(usize::from(*length)));
        steps.extend(step_of(*kind, bytes));
        rest = next;
    }
    play(first.is_multiple_of(2), steps);
}

/// `None` if the bytes are no message.
fn step_of(kind: u8, bytes: &[u8]) -> Option<Step> {
    let number = u64::from(bytes.first().copied().unwrap_or(0));
    Some(match kind % 16 {
        0 => Step::Timeout,
        1 => Step::Elect,
        2 => Step::Propose,
        3 => Step::Read,
        4 => Step::Tick(number),
        5 => Step::Transfer(number % 5),
        6 => Step::Installed(number.is_multiple_of(2)),
        7 => Step::Compact,
        _ => {
            let envelope = convert::from_wire(Envelope::decode(bytes).ok()?).ok()?;
            let (from, term) = (2 + u64::from(kind / 16) % 3, envelope.term.0);
            Step::Message { from, term, current: kind.is_multiple_of(2), message: envelope.message }
        }
    })
}
