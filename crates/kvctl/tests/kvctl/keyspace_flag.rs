//! `-k`, `--locality` and `append`.

use quorate_client::api::{Failure, Outcome, Partitioner, Reason};
use quorate_fake_cluster::{FakeCluster, Step, failure};

use crate::failures::again;
use crate::retries::typed;
use crate::{call, call_with, program, run};

fn cluster() -> FakeCluster {
    let fake = FakeCluster::single();
    fake.state().create_keyspace("logs", Partitioner::Range);
    fake.state().create_keyspace("events", Partitioner::RoundRobin);
    fake
}

/// A failure that leaves the outcome unknown and is not retried.
fn unknown_outcome() -> Step {
    Step::Fail(Failure { outcome: Outcome::Unknown.into(), ..failure(Reason::Internal) })
}

#[test]
fn a_retry_command_names_the_keyspace_of_the_environment() {
    for (keyspace, id, words) in
        [("events", 2, &["append", "v"][..]), ("logs", 1, &["del", "a", "a"])]
    {
        let fake = cluster();
        fake.always(1, unknown_outcome());
        let mut command = program();
        command
            .env("KVCTL_KEYSPACE", keyspace)
            .args(["--endpoints", &fake.addresses[0]])
            .args(words);
        let lost = run(command, b"");
        assert_eq!(lost.code, Some(4), "{lost:?}");
        fake.always(1, Step::Answer);
        let retry = again(&lost.stderr);
        assert_eq!(typed(&retry).ends(0), typed(&retry).ends(0));
        assert_eq!(fake.state().store.index, 1);
        assert_eq!(fake.writes().pop().unwrap().route.unwrap().keyspace_id, id);
    }
}

#[test]
fn bad_input_fails_once_and_writes_nothing() {
    let fake = cluster();
    for words in [
        &["-k", "nowhere", "load", "-"][..],
        &["-k", "nowhere", "bench", "put"],
        &["-k", "logs", "bench", "append"],
        &["-k", "", "put", "a", "1"],
        &["--locality", "eu", "put", "a", "1"],
    ] {
        let called = call_with(&fake, &[&["-o", "json"], words].concat(), b"a\t1\nb\t2\n");
        assert_eq!((called.code, called.stderr.lines().count()), (Some(2), 1), "{called:?}");
    }
    assert!(fake.writes().is_empty());
}

#[test]
fn reads_use_the_level_of_the_keyspace_unless_they_name_one_or_delete() {
    let fake = cluster();
    for (words, inherits) in [
        ("get a", true),
        ("get a b", true),
        ("scan", true),
        ("dump", true),
        ("bench get --keys 1 --count 1", true),
        ("get a --consistency linearizable", false),
        ("del --prefix a", false),
    ] {
        call(&fake, &words.split(' ').collect::<Vec<_>>());
        let reads = std::mem::take(&mut fake.state().reads);
        assert_eq!(reads.last().unwrap().1.keyspace_default, inherits, "{words}");
    }
}

#[test]
fn a_read_prefers_its_locality() {
    let fake = FakeCluster::start(3);
    fake.state().map.as_mut().unwrap().nodes[2].labels.insert("region".into(), "us".into());
    call(&fake, &["get", "a", "--consistency", "stale", "--locality", "region=us,zone=a"]).ends(1);
    assert_eq!(fake.state().reads[0].0, 3);
}

#[test]
fn a_load_that_appends_journals_the_new_keys_and_never_suggests_loading_again() {
    let (fake, directory) = (cluster(), tempfile::tempdir().unwrap());
    let journal = directory.path().join("journal");
    fake.script(1, [Step::Answer, unknown_outcome()]);
    let words = ["-k", "events", "load", "-", "--journal", journal.to_str().unwrap()];
    let called = call_with(&fake, &words, b"a\t1\na\t2\n");
    assert!(called.stderr.contains("kvctl -k events append --write-id "), "{called:?}");
    assert!(!called.stderr.contains("load again"), "{called:?}");
    assert_eq!(called.ends(4), "1 put, 0 unchanged, 0 failed, 1 unknown\n");
    let key = fake.state().store.rows.pop_first().unwrap().0;
    assert!(std::fs::read(journal).unwrap().starts_with(&key));
}

#[test]
fn shards_and_locate_follow_the_keyspace() {
    let fake = FakeCluster::single();
    fake.state().create_keyspace("logs", Partitioner::Range);
    let shards = call(&fake, &["shards", "-k", "logs", "-o", "tsv"]).ends(0);
    let ids: Vec<_> = shards.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(ids, ["101", "102"]);
    assert_eq!(call(&fake, &["shards", "-o", "tsv"]).ends(0).lines().count(), 4);
    call(&fake, &["shards", "-k", "other"]).ends(2);
    let locate = |format| call(&fake, &["locate", "z", "-k", "logs", "-o", format]).ends(0);
    assert_eq!(locate("tsv"), "shard\t102\nstart\tm\nreplicas\tn1\nleader\tn1\n");
    assert!(locate("json").starts_with(r#"{"key":"z","shard":102,"shard_epoch""#));
}

#[test]
fn a_command_that_deletes_in_every_keyspace_refuses_the_flag() {
    let fake = cluster();
    for words in ["cluster set replicas 1", "shard recover", "backup prune absent --keep 1"] {
        let called = call(&fake, &Vec::from_iter(words.split(' ').chain(["-k", "a"])));
        assert_eq!(called.code, Some(2), "{called:?}");
        assert!(called.stderr.contains("--keyspace does not limit"), "{called:?}");
    }
}

#[test]
fn an_empty_argument_or_variable_redirects_no_bulk_deletion() {
    let fake = cluster();
    call(&fake, &["put", "a", "1"]).ends(0);
    let with_empty = |variable: &str, words: &str| {
        let mut command = program();
        command.env("KVCTL_ENDPOINTS", &fake.addresses[0]).env(variable, "");
        command.args(words.split(' ').map(|word| word.replace("NODE", &fake.addresses[0])));
        run(command, br#"{"then": [{"op": "delete_range", "prefix": "a"}]}"#)
    };
    for (variable, words, named) in [
        ("KVCTL_KEYSPACE", "del --prefix a --yes", "KVCTL_KEYSPACE"),
        ("KVCTL_KEYSPACE", "revert --prefix a --to 1m --yes", "KVCTL_KEYSPACE"),
        ("KVCTL_KEYSPACE", "txn", "KVCTL_KEYSPACE"),
        ("KVCTL_LOCALITY", "keyspace drop  --yes", "the argument `name`"),
        ("KVCTL_LOCALITY", "mirror run --replace --from NODE logs --as=", "the argument `rename`"),
        (
            "KVCTL_LOCALITY",
            "backup prune absent --keep 1 --s3-profile=",
            "the argument `s3-profile`",
        ),
    ] {
        let refused = with_empty(variable, words);
        assert!(refused.stderr.contains(&format!("{named} is empty")), "{refused:?}");
        refused.ends(2);
    }
    with_empty("KVCTL_KEYSPACE", "get a").ends(0);
    assert_eq!(with_empty("KVCTL_KEYSPACE", "-k default del --prefix a").ends(0), "1\n");
}
