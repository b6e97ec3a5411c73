//! Golden bytes of the commands and rows for transactions, expiry, change history and leases.

use prost::Message;
use quorate_proto::raft::v1::{Command, CommandOperation, Decide};
use quorate_storage::RowKind;

use super::build::{OWNERSHIP, SMALL, Shard, put, session, within};
use super::build_history::{
    at_version, attach, detach, expire_lease, grant, record, renew, revoke, trim,
};
use super::build_txn::{
    clears, decision, expire, forget, prepare, program, reads, resolve, scans, sets, span, with_ttl,
};
use crate::{LogTime, StateMachine, command};

/// Removes spaces, and expands `ATTEMPT`, `ID`, `DIGEST` and `TIME`.
fn expand(text: &str) -> String {
    text.replace("ATTEMPT", "0a2e 0a10ID 1a0161 2005 2801 30ff1f 3a10ID")
        .replace("ID", &format!("{:032x}", 1))
        .replace("DIGEST", &"ab".repeat(16))
        .replace("TIME", "000042420f000000")
        .replace(' ', "")
}

fn decide() -> Command {
    let mut decide = decision(1, &program([sets("x", "v")]));
    decide.writes[0].expires_at_ms = 9;
    decide.outcome.as_mut().unwrap().result.as_mut().unwrap().results.clear();
    let content_digest = vec![0xab; 16].into();
    command::decide(Decide { content_digest, not_after: u64::MAX, ..decide }, None)
}

fn shard_after(command: Command) -> Shard {
    let mut shard = Shard::owning(span("", "m"), SMALL);
    shard.accepts(command);
    shard
}

#[track_caller]
fn assert_rows(command: Command, kind: RowKind, expected: &[&str]) {
    assert_stored(&shard_after(command), kind, expected);
}

#[track_caller]
fn assert_stored(shard: &Shard, kind: RowKind, expected: &[&str]) {
    let rows = shard.rows.of_kind(kind).map(Result::unwrap);
    let rows = rows.map(|(key, row)| hex::encode(key.as_bytes()) + "=" + &hex::encode(row));
    assert_eq!(Vec::from_iter(rows), Vec::from_iter(expected.iter().map(|row| expand(row))));
}

#[test]
fn the_bytes_of_commands_are_fixed() {
    let expiring = command::write(vec![CommandOperation { ttl_ms: 9, ..put("k", "v") }], None);
    for (command, expected) in [
        (Command { clock_ms: 7, ..expiring }, "320a 0a08 12016b 2a0176 5009 900107"),
        (
            command::txn(3, program([clears("a", "b")]), None),
            "520e 0803 120a 1208 1a06 0a0161 120162",
        ),
        (
            prepare(1, [sets("k", "v"), clears("a", "b")]),
            "5a43 ATTEMPT 1211 0a05 0a016b 1001 1208 0a0161 120162 1801",
        ),
        (
            decide(),
            "626c ATTEMPT 1207 0a05 0a0178 1001 1a08 0a0178 120176 1809 2206 0801 12020801 \
             2a10DIGEST 31ffffffffffffffff 3a04 0806 1001",
        ),
        (resolve(1, LogTime(7), &[("k", None)]), "6a22 0a20 0a10ID 110700000000000000 1a03 0a016b"),
        (expire("k", 7), "7a03 0a016b 900107"),
        (forget(1), "7a12 1210ID"),
        (record(true, 7), "7a06 1a04 0801 1007"),
        (trim(LogTime(7), 9), "7a0d 220b 090700000000000000 1009"),
        (grant(1, 7), "720c 0a0a 0801 10e807 1a03616e6e 900107"),
        (renew(1, "a", 7), "7207 1205 0801 120161 900107"),
        (revoke(1, ""), "7204 1a02 0801"),
        (expire_lease(1, 7), "7203 220101 900107"),
        (detach(1), "7203 2a0101"),
    ] {
        assert_eq!(hex::encode(command.encode_to_vec()), expand(&format!("0801 1005 {expected}")));
    }
}

#[test]
fn the_bytes_of_intent_decision_and_expiry_rows_are_fixed() {
    let intents = [
        "06 00000000 00 ID 6a = 01 00 TIME 05 01 ff0f000000000000 ID 0161",
        "06 00000000 00 ID 6b = 01 01 TIME 05 01 ff0f000000000000 ID 0161",
        "06 00000000 01 ID 0000000000000005 0000000000000001 = \
         01 00 TIME 05 01 ff0f000000000000 ID 0161 01 0162 00",
    ];
    assert_rows(
        prepare(1, [reads("j"), sets("k", "v"), scans("b", "")]),
        RowKind::Intent,
        &intents,
    );
    let decision = "07 00000000 ID 61 = 01 TIME ATTEMPT 1207 0a050a01781001 1a08 0a01781201761809";
    assert_rows(decide(), RowKind::Decision, &[decision]);
    let expiry = "08 00000000 0000000000000403 00 6b =";
    assert_rows(with_ttl(put("k", "v"), 0x400, 3), RowKind::Expiry, &[expiry]);
}

#[test]
fn the_bytes_of_a_lease_at_version_7_are_fixed() {
    let lease =
        "04 00000000 00 0000000000000009 = 03 e803000000000000 e903000000000000 00 03616e6e";
    assert_rows(at_version(7, grant(9, 1)), RowKind::Lease, &[lease]);
}

#[test]
fn the_bytes_of_lease_and_history_rows_are_fixed() {
    let mut shard = shard_after(record(true, 7));
    shard.accepts(grant(9, 1));
    shard.accepts(attach("k", 9));
    let lease = [
        "04 00000000 00 0000000000000009 = 01 e803000000000000 e903000000000000 03616e6e",
        "04 00000000 01 00000000000003e9 0000000000000009 =",
    ];
    assert_stored(&shard, RowKind::Lease, &lease);
    assert_stored(&shard, RowKind::Attachment, &["0c 00000000 0000000000000009 6b ="]);

    shard.accepts(revoke(9, ""));
    let (none, written) = ("0000000000000000", "000046420f000000");
    let value = format!("01 02 0300000000000000 0300000000000000 {written} 0900000000000000 31");
    let put = format!("0a 00000000 0000000f42460000 6b = 01 01 03 {none} {none} 23 {value}");
    let delete = format!("0a 00000000 0000000f42480000 6b = 01 03 04 {written} {none} 00 {value}");
    assert_stored(&shard, RowKind::Change, &[&put, &delete]);
    assert_stored(&shard, RowKind::Deletion, &["0b 00000000 6b = 01 000048420f000000"]);
    let state = format!("0d 00000000 64617461 = 01 01 0700000000000000 TIME {written}");
    assert_stored(&shard, RowKind::Recording, &[&state]);
}

#[test]
fn the_bytes_of_a_cached_transaction_are_fixed() {
    let key = "02 00000000 0000000f42400000 00000001 00000002 0000000000000003 0000000000000005";
    let (client, principal) = ("01".repeat(16), "ef".repeat(16));
    let rest = "0400000000000000 01 TIME 01 0601 06 0801 12020801";
    let mut command = within(decide(), session(0), 5, 4);
    let row = format!("{key} = 04 00 DIGEST {client} {rest}");
    assert_rows(command.clone(), RowKind::Session, &[&row]);
    command::set_principal(&mut command, &[0xef; 16]);
    let row = format!("{key} = 04 10 DIGEST {client} {principal} {rest}");
    assert_rows(command, RowKind::Session, &[&row]);
}

#[test]
fn a_cut_longer_or_newer_row_is_damaged() {
    let read_only = command::decide(decision(2, &program([reads("x")])), None);
    let mut shard = shard_after(within(read_only, session(0), 1, 0));
    shard.accepts(prepare(1, [sets("k", "v"), scans("b", "")]));
    shard.accepts(record(true, 1));
    assert_eq!(shard.rows.all().count(), 5);
    for (key, row) in shard.rows.all().map(Result::unwrap) {
        let cuts = (0..row.len()).map(|len| row[..len].to_vec());
        for broken in cuts.chain([[&row[..], &[0]].concat(), [&[9], &row[1..]].concat()]) {
            let rows = [Ok((key.clone(), broken.clone().into()))];
            assert!(StateMachine::load_shard(OWNERSHIP, SMALL, rows).is_err(), "{broken:x?}");
        }
    }
}
