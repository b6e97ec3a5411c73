//! Options and exit codes in CRDT keyspaces.

use quorate_client::api::{CrdtType, Partitioner, Reason};
use quorate_fake_cluster::{FakeCluster, Step};

use crate::{Called, call};

fn cluster() -> FakeCluster {
    let fake = FakeCluster::single();
    for kind in [CrdtType::Counter, CrdtType::Map, CrdtType::Unspecified] {
        fake.state().create_keyspace(kind.name(), Partitioner::Range).set_crdt_type(kind);
    }
    fake
}

fn run(fake: &FakeCluster, line: &str) -> Called {
    call(fake, &Vec::from_iter(line.split(' ')))
}

#[test]
fn what_does_not_apply_is_rejected_before_anything_is_sent() {
    let fake = cluster();
    for (line, message) in [
        ("put a 1 --copies 2", "--copies needs a CRDT keyspace, but default is"),
        ("-k plain add a b", "needs a CRDT keyspace, but plain is"),
        ("explain -k plain get a --exact", "--exact needs a CRDT keyspace"),
        ("-k counter incr a --ack all", "use --copies"),
        ("--consistency stale -k counter get a", "--consistency does not apply"),
        ("-k map put a 1 --field f --if-absent", "--if-absent does not apply"),
        ("-k map put a 1", "--field"),
        ("-k map del a --field=", "must not be empty"),
        ("-k map remove a f --context=", "hexadecimal context"),
        ("-k map rm a f", "ambiguous"),
        ("-k map load - --ttl 1h", "--ttl does not apply"),
        ("-k map load - --absent", "--if-absent does not apply"),
        ("-k map load - --add", "keyspace of counters"),
        ("-k counter del a --copies 2", "do not apply"),
        ("-k counter cas a --absent --value 1", "has the CRDT type counter; use incr"),
        ("-k counter reclaim a", "--yes"),
        ("keyspace create x --type map --grow-only", "--type counter or set"),
    ] {
        let called = run(&fake, line);
        assert!(called.stderr.contains(message), "{line}: {called:?}");
        assert_eq!(called.ends(2), "");
    }
    assert!(fake.writes().is_empty() && fake.state().updates.is_empty());
}

/// The fake rejects `Explain`, as a node does for a user who may not list the keyspace.
#[test]
fn the_type_is_found_on_a_node_that_was_still_starting() {
    let fake = cluster();
    fake.state().maps_withheld = 4;
    run(&fake, "-k counter incr a").ends(0);
    fake.state().maps_withheld = usize::MAX;
    run(&fake, "-k counter incr a --timeout 300ms").ends(3);
    assert_eq!((fake.writes().len(), fake.state().updates.len()), (0, 1));
}

#[test]
fn an_increment_that_may_count_is_never_offered_for_a_retry() {
    let fake = cluster();
    fake.script(1, [Step::Refuse(Reason::FewerCopies), Step::Break]);
    for message in ["the write stands", "the outcome is unknown"] {
        let called = run(&fake, "-k counter incr a");
        assert!(called.stderr.contains(message), "{called:?}");
        assert!(called.stderr.contains("can count twice") && !called.stderr.contains("--write-id"));
        called.ends(4);
    }
    assert_eq!(fake.state().updates.len(), 2);
}

#[test]
fn the_token_file_carries_a_causal_session_past_other_commands() {
    let (fake, directory) = (cluster(), tempfile::tempdir().unwrap());
    let file = directory.path().join("token");
    for keyspace in ["counter", "plain", "counter", "counter"] {
        let file = file.to_str().unwrap();
        call(&fake, &["-k", keyspace, "incr", "a", "--session-token-file", file]).ends(0);
    }
    let sent: Vec<_> = fake.state().updates.iter().map(|(_, it)| it.seen.concat()).collect();
    assert_eq!(sent, ["", "1", "2"].map(str::as_bytes));
}
