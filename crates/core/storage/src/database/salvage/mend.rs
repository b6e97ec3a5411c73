//! Locates a single damaged byte in a message by means of its checksum.

use crate::database::segments::{CHECKSUM_BYTES, Header, MESSAGE_HEADER_BYTES_MAX, hash};

/// The polynomial of CRC-32, least significant bit first.
const POLYNOMIAL: u32 = 0xedb8_8320;

/// Returns the true header, if one of its bytes is all that is damaged. Without this, a changed
/// page number would blame another tree. A few thousand guesses leave the checksum reliable.
pub(super) fn header(message: &[u8], segment: u64) -> Option<Header> {
    let original = &message[..message.len().min(MESSAGE_HEADER_BYTES_MAX)];
    let (mut head, mut hashed) = (original.to_vec(), (0..0, hash(&[])));
    for (at, byte) in original.iter().enumerate() {
        for change in 1..=u8::MAX {
            head[at] = byte ^ change;
            if let Some(header) = Header::parse(&head)
                && header.segment == segment
                && at < header.body.start
                && let Some(body) = message.get(header.body.clone())
            {
                if hashed.0 != header.body {
                    hashed = (header.body.clone(), hash(body));
                }
                if header.complete(hashed.1.clone(), &head) == header.checksum {
                    return Some(header);
                }
            }
        }
        head[at] = *byte;
    }
    None
}

/// Changes one byte of the body so that the checksum matches, and returns whether there is one.
///
/// Wider damage to a body of 32 KiB passes for one byte once in 500 times, so the message still
/// counts as damaged. Only a value's own checksum can confirm the result.
pub(super) fn body(message: &mut [u8], header: &Header) -> bool {
    let computed = header.complete(hash(&message[header.body.clone()]), message);
    // The checksum is linear: the difference is the changed bits, shifted by all later bytes.
    let fields = CHECKSUM_BYTES..header.body.start;
    let mut difference = fields.fold(computed ^ header.checksum, |sum, _| unshift(sum));
    for byte in message[header.body.clone()].iter_mut().rev() {
        difference = unshift(difference);
        if let Ok(change) = u8::try_from(difference) {
            *byte ^= change;
            return true;
        }
    }
    false
}

/// Undoes the effect of one zero byte on the checksum's register.
fn unshift(sum: u32) -> u32 {
    (0..8).fold(sum, |sum, _| if sum >> 31 == 1 { (sum ^ POLYNOMIAL) << 1 | 1 } else { sum << 1 })
}
