//! A word that works with one command works with all that have its meaning.

use quorate_fake_cluster::{Calls, FakeCluster, Step};

use crate::help::help;
use crate::{Called, call_with};

fn run(fake: &FakeCluster, line: &str) -> Called {
    call_with(fake, &Vec::from_iter(line.split(' ')), b"loaded\t1\n")
}

#[test]
fn natural_forms_do_what_they_say() {
    let fake = FakeCluster::single();
    for (line, code, output) in [
        ("set a 1 --absent", 0, "OK\n"),
        ("set a 2 --absent", 1, "1"),
        ("cas b 1 --if-absent", 0, "OK\n"),
        ("cas b 2 --if-value 1", 0, "OK\n"),
        ("load --file - -otsv", 0, "1\t0\t0\t0\n"),
        ("ls --prefix b", 0, "b\t2\n"),
        ("dump --prefix a", 0, "a\t1\n"),
        ("dump --start b --end c", 0, "b\t2\n"),
        ("scan a --prefix b", 2, ""),
        ("cas b 1 --value 2 --absent", 2, ""),
        ("cas b --absent", 2, ""),
        ("rm a b", 0, "2\n"),
        ("ls", 0, "loaded\t1\n"),
    ] {
        assert_eq!(run(&fake, line).ends(code), output, "{line}");
    }
    for noun in ["node", "shard", "move", "user", "role", "keyspace", "txn"] {
        let [list, plural] = [" list", "s"].map(|form| run(&fake, &format!("{noun}{form}")));
        assert_eq!((list.code, list.text()), (plural.code, plural.text()), "{noun}");
    }
    assert_eq!(run(&fake, "help del -- loaded").ends(0), help("del", "--help"));
    assert_eq!(help("users add", "-h"), help("user add", "-h"));
    assert_eq!(help("help user", "add"), help("user add", "--help"));
    assert_eq!(help("watch --progress config/ --exact", "-h"), help("watch", "-h"));
}

#[test]
fn a_form_with_another_meaning_gets_a_tip() {
    let fake = FakeCluster::single();
    for (line, tip) in [
        ("get --prefix a", "`kvctl scan`"),
        ("load - --prefix a", "before every key"),
        ("node add n4", "--join"),
        ("scan --format json", "-o json"),
        ("watch --progress 2031/", "use --prefix"),
        ("keys *", "`kvctl scan --keys-only`"),
        ("count", "`kvctl scan --count`"),
        ("persist a", "`kvctl expire KEY never`"),
        ("member list", "`kvctl nodes`"),
        ("snapshot save a.db", "`kvctl backup create`"),
    ] {
        let called = run(&fake, line);
        assert!(called.stderr.contains(tip), "{line}: {called:?}");
        called.ends(2);
    }
}

#[test]
fn the_retry_of_a_synonym_keeps_its_options() {
    let fake = FakeCluster::single();
    fake.always_on(1, Calls::Writes, Step::Hang);
    let lost = run(&fake, "rm a b --ack quorum --timeout 2s");
    assert!(lost.stderr.contains(" del --ack=quorum"), "{lost:?}");
}
