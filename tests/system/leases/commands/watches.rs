//! `kvctl watch` and `cut`, and reads at a cut.

#![cfg(feature = "full")]

use quorate_tests::Exit;
use rustix::process::Signal;

use super::Shell;

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_watches_select_their_keys_and_times() {
    let sh = Shell::start().await;
    assert_eq!(sh.json("kvctl explain scan --snapshot")["available"], true);
    sh.ok("kvctl keyspace alter default --retention 0");
    assert_eq!(sh.json("kvctl explain scan --snapshot")["available"], false);
    sh.ok("kvctl keyspace alter default --retention 10m --retention-bytes 1MiB");
    let shown = sh.ok("kvctl keyspace show default -o tsv");
    assert!(shown.contains("retention\t10m\nretention-bytes\t1048576"), "{shown}");
    sh.ok("kvctl put a 1 && kvctl put b 1");
    let cut = sh.ok("kvctl cut --strict");
    sh.ok("for w in 'put a 2' 'put ab 2' 'del b'; do kvctl $w --session-token-file seen; done");
    for read in ["get a b", "scan", "dump"] {
        assert_eq!(sh.ok(&format!("kvctl {read} --at {cut}")), "a\t1\nb\t1", "{read}");
    }
    assert_eq!(sh.json(&format!("kvctl get b --at {cut}"))["receipt"]["time"], cut);
    assert_eq!(sh.ok(&format!("kvctl scan a --count --at {cut}")), "1");
    for (keys, events) in [
        ("a --exact --previous", "put\ta\t2\t1"),
        ("--start aa --end b", "put\tab\t2"),
        ("--ordered", "put\ta\t2\nput\tab\t2\ndelete\tb"),
    ] {
        assert_eq!(sh.ok(&format!("kvctl watch {keys} --after {cut} --until now")), events);
    }
    sh.says("kvctl watch a --until 30s", 0, "that long ago");
    sh.says("kvctl get a --at 1h -o json", 5, "COMPACTED");
    sh.ok("kvctl keyspace alter default --clear retention");
    sh.says("kvctl cut -o json", 5, "NOT_RECORDING");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_after_a_restart_of_either_side() {
    let mut sh = Shell::start().await;
    sh.ok("kvctl keyspace alter default --retention 10m");
    let mut watch = sh.spawn("kvctl watch k --resume-file position --progress");
    watch.line(&["progress\t"]);
    sh.cluster.kill_all();
    sh.cluster.start_all().await;
    sh.ok("kvctl put k 1");
    watch.line(&["put\tk\t1"]);
    watch.signal(Signal::TERM);
    assert_eq!(watch.wait_exit(), Exit::Code(130));
    sh.ok("kvctl put k 2");
    for events in ["put\tk\t2", ""] {
        assert_eq!(sh.ok("kvctl watch k --resume-file position --until now"), events);
    }
    sh.says("kvctl watch other --resume-file position", 2, "remove position");
    sh.write("notes", "text");
    sh.says("kvctl watch k --resume-file notes", 2, "does not hold a resume token");
    sh.says("kvctl watch k --resume-file absent/position", 2, "absent/position");

    // No event follows, so no failed write reveals that the reader has gone.
    sh.spawn("sh -c '(kvctl watch k; echo code $? >&2) | true'").line(&["code 0"]);
}
