//! Human-readable formatting of receipts, sizes and counts.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::level::LevelRow;

use super::json;
use crate::output::duration;
use crate::output::encoding::escape;
use crate::output::wire::{BoundaryOrigin, MapShard, ReadLevel, Receipt, TxnRange, std_duration};

/// The end of the year 9999, the latest time that RFC 3339 can represent.
const CLOCK_MS_MAX: u64 = 253_402_300_799_000;

/// Formats a receipt in one line: `stale · at most 37 ms old · shard 3 · term 4 · index 812 · n2`.
pub fn receipt(receipt: &Receipt) -> String {
    if json::is_crdt(receipt) {
        return crdt_receipt(receipt);
    }
    let mut parts = vec![json::level(receipt.level).to_owned()];
    match &receipt.age_bound {
        _ if receipt.level() == ReadLevel::Snapshot => {
            parts.push(format!("at {}", receipt.log_time));
        }
        Some(age) => {
            let age = Duration::from_millis(json::millis_up(std_duration(age)));
            parts.push(format!("at most {} old", duration::format_rounded(age)));
        }
        None if receipt.level() == ReadLevel::Eventual => {
            parts.push("not committed yet".to_owned());
        }
        None if !is_current(receipt) => parts.push("of unknown age".to_owned()),
        None => {}
    }
    parts.push(format!("shard {}", receipt.shard));
    parts.push(format!("term {}", receipt.term));
    parts.push(format!("index {}", receipt.index));
    parts.push(format!("n{}", receipt.node_id));
    if receipt.level() == ReadLevel::Snapshot {
        parts.push(log_time(receipt.log_time));
    }
    parts.join(" · ")
}

/// Formats a receipt of a CRDT keyspace: `eventual · 2 of 3 copies · 1 unsettled · shard 9 · n2`.
fn crdt_receipt(it: &Receipt) -> String {
    let parts = [
        Some(if it.exact { "exact" } else { "eventual" }.to_owned()),
        it.is_final.then(|| "final".to_owned()),
        it.settled.then(|| "settled".to_owned()),
        (it.copies > 0).then(|| format!("{} of {} copies", it.copies, it.replicas)),
        (it.consulted > 0).then(|| format!("read {} of {} replicas", it.consulted, it.replicas)),
        Some(format!("{} unsettled · shard {} · n{}", it.unsettled, it.shard, it.node_id)),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(" · ")
}

/// Like [`receipt`], but adds how a write was acknowledged: `· ack all · 3 of 3 copies`.
pub fn receipt_with_copies(it: &Receipt) -> String {
    match json::ack(it.ack()) {
        Some(ack) => {
            format!("{} · ack {ack} · {} of {} copies", receipt(it), it.copies, it.replicas)
        }
        None => receipt(it),
    }
}

/// Returns whether the receipt's level rules out stale data, so that no age needs to be shown.
pub fn is_current(receipt: &Receipt) -> bool {
    LevelRow::of_number(receipt.level).is_some_and(|row| row.needs_leader)
}

/// Formats Unix milliseconds, rounded down to seconds: `2031-05-01T12:00:00Z`.
pub fn time(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(CLOCK_MS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats the physical part of a log time: `2031-05-01T12:00:00.250Z`.
pub fn log_time(time: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis((time >> 16).min(CLOCK_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Formats a range of keys as `start..end`.
pub fn range(range: &TxnRange) -> String {
    format!("{}..{}", escape(&range.start), escape(&range.end))
}

/// Formats a number of bytes: `812 B`, `37.4 KiB`, `2.1 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut amount = bytes as f64 / 1024.0;
    let mut unit = 0;
    // An amount that would be rounded to 1024 belongs to the next unit.
    while amount >= 1023.95 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }
    format!("{amount:.1} {}", UNITS[unit])
}

/// Formats a count with its noun: `1 key`, `2 keys`; for nouns with a regular plural.
pub fn plural(number: u64, noun: &str) -> String {
    let s = if number == 1 { "" } else { "s" };
    format!("{} {noun}{s}", count(number))
}

/// Formats a count in groups of three digits: `34 924`.
pub fn count(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            // A narrow no-break space keeps the number one word and cannot be mistaken for a point.
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

/// Returns why the cluster made the boundary at which a shard starts; `None` if a user made it.
pub(super) fn split_for(shard: &MapShard) -> Option<&'static str> {
    match shard.boundary() {
        BoundaryOrigin::Unspecified => None,
        BoundaryOrigin::Size | BoundaryOrigin::RecurringSize => Some("size"),
        BoundaryOrigin::Load => Some("load"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_is_one_line() {
        let mut it = Receipt { shard: 3, term: 4, index: 812, node_id: 2, ..Default::default() };
        it.level = ReadLevel::Linearizable.into();
        assert_eq!(receipt(&it), "linearizable · shard 3 · term 4 · index 812 · n2");
        it.level = ReadLevel::Stale.into();
        assert_eq!(receipt(&it), "stale · of unknown age · shard 3 · term 4 · index 812 · n2");
        it.level = 99;
        assert_eq!(receipt(&it), "unknown · of unknown age · shard 3 · term 4 · index 812 · n2");
        it.level = ReadLevel::Stale.into();
        // Rounded up: a bound must stay one.
        it.age_bound = Duration::from_nanos(36_000_001).try_into().ok();
        assert_eq!(receipt(&it), "stale · at most 37 ms old · shard 3 · term 4 · index 812 · n2");
    }

    #[test]
    fn sizes_and_counts_are_formatted() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1024), "1.0 KiB");
        assert_eq!(bytes((1 << 20) - 1), "1.0 MiB");
        assert_eq!(bytes(38_297), "37.4 KiB");
        assert_eq!(bytes(u64::MAX), "16.0 EiB");
        assert_eq!(count(0), "0");
        assert_eq!(count(999), "999");
        assert_eq!(count(34_924), "34\u{202f}924");
        assert_eq!(count(1_000_000), "1\u{202f}000\u{202f}000");
    }
}
