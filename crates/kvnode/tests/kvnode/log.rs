//! Tests of a node's logging when the reader is slow or stalled, or when unauthenticated callers
//! try to flood it.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{ChildStderr, Stdio};
use std::time::Instant;

use quorate_proto::v1::PutRequest;
use quorate_proto::v1::kv_client::KvClient;
use quorate_testkit::http;
use quorate_testkit::ports::lease_until_exit;
use quorate_testkit::process::{Exit, Process};
use quorate_testkit::wait::{until, until_async};
use rustix::process::Signal;
use tokio::net::TcpStream;
use tonic::transport::Channel;

use crate::support::{TIMEOUT, listening, raise_file_limit, start};

/// More than a pipe holds, whatever its size.
const FULL: usize = 1 << 20;

/// A node process that is killed on drop.
struct Node {
    process: Process,
    /// Read by the test alone.
    stderr: Option<ChildStderr>,
    address: String,
    metrics: String,
}

impl Node {
    fn start(data: &Path, more: &[&str]) -> Self {
        let (address, metrics) = (lease_until_exit(), lease_until_exit());
        let mut command = start(data, &address);
        command.args(["--shards=1", "--metrics-listen", &metrics]).args(more);
        let mut process = Process::spawn(command.stderr(Stdio::piped())).unwrap();
        let stderr = process.stderr.take();
        Self { process, stderr, address, metrics }
    }

    async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(listening(&self.address).await)
    }

    /// Returns a page of the metrics listener, which must have status 200.
    fn page(&self, path: &str) -> String {
        // It opens after the listener of the clients.
        let get = || http::get(&self.metrics, path, TIMEOUT).ok();
        let (code, page) = until("the metrics listener responds", TIMEOUT, get);
        assert_eq!(code, 200, "{path}: {page}");
        page
    }

    fn dropped(&self, reason: &str) -> u64 {
        let page = self.page("/metrics");
        let series = format!("quorate_log_lines_dropped_total{{reason=\"{reason}\"}} ");
        let value = page.lines().find_map(|line| line.strip_prefix(&series));
        value.map_or(0, |value| value.parse().unwrap())
    }

    /// Lets it log until lines are lost.
    async fn fill(&self, kv: &KvClient<Channel>) {
        let deadline = Instant::now() + TIMEOUT;
        while self.dropped("unread") == 0 {
            put(kv).await;
            assert!(Instant::now() < deadline, "nothing was lost: is the pipe read?");
        }
    }

    /// Shuts the node down gracefully.
    async fn terminate(&mut self) {
        self.process.signal(Signal::TERM);
        // The runtime keeps running, so that open connections can acknowledge the shutdown.
        let exited = || std::future::ready(self.process.try_wait().unwrap());
        until_async("the node exits", TIMEOUT, exited).await;
        assert_eq!(self.process.wait_exit(), Exit::Code(0));
    }
}

async fn put(kv: &KvClient<Channel>) {
    until_async("a put succeeds", TIMEOUT, || async {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let mut request = tonic::Request::new(put);
        request.set_timeout(TIMEOUT);
        // A node that stands still does not answer at all.
        tokio::time::timeout(TIMEOUT, kv.clone().put(request)).await.expect("an answer").ok()
    })
    .await;
}

#[tokio::test]
async fn a_reader_that_stands_still_stops_neither_the_node_nor_its_end() {
    let home = tempfile::tempdir().unwrap();
    // Each frame of HTTP/2 is a line.
    let mut node = Node::start(&home.path().join("data"), &["--log-level=trace"]);
    let kv = node.kv().await;
    node.fill(&kv).await;
    // Nothing of this finds room in the log.
    for _ in 0..50 {
        put(&kv).await;
    }
    node.page("/livez");
    node.terminate().await;
    let mut log = Vec::new();
    node.stderr.take().unwrap().read_to_end(&mut log).unwrap();
    assert!(log.len() < FULL, "the pipe was read");
}

#[tokio::test]
async fn a_reader_that_reads_again_sees_what_it_missed_and_the_end() {
    let home = tempfile::tempdir().unwrap();
    let mut node = Node::start(&home.path().join("data"), &["--log-level=trace"]);
    let kv = node.kv().await;
    node.fill(&kv).await;
    let stderr = node.stderr.take().unwrap();
    let reader = std::thread::spawn(move || {
        let lines = BufReader::new(stderr).lines().map(Result::unwrap);
        let kept: Vec<String> =
            lines.filter(|line| line.contains("log: ") || line.contains("node: stopped")).collect();
        kept
    });
    let deadline = Instant::now() + TIMEOUT;
    let mut lost = 0;
    loop {
        let now = node.dropped("unread");
        if now == lost {
            break;
        }
        lost = now;
        assert!(Instant::now() < deadline, "lines are still lost");
    }
    put(&kv).await;
    node.terminate().await;
    let lines = reader.join().unwrap();
    let missed = lines.iter().find(|line| line.contains("log: lines lost"));
    let missed = missed.unwrap_or_else(|| panic!("{lines:?}"));
    assert!(missed.contains("\"lines\":"), "a field says how many: {missed}");
    assert!(lines.last().is_some_and(|line| line.contains("node: stopped")), "{lines:?}");
}

/// What a node logs while it serves, refuses and ends.
async fn logged(more: &[&str]) -> String {
    let home = tempfile::tempdir().unwrap();
    let mut node = Node::start(&home.path().join("data"), more);
    let mut kv = node.kv().await;
    put(&kv).await;
    for key in ["KEY\nFORGED".to_owned(), "KEY".repeat(5_000)] {
        let put = PutRequest { key: key.into(), value: "VALUE".into(), ..PutRequest::default() };
        // The second is too long.
        let _ = kv.put(put).await;
    }
    node.terminate().await;
    let mut log = String::new();
    node.stderr.take().unwrap().read_to_string(&mut log).unwrap();
    log
}

#[tokio::test]
async fn lines_are_objects_or_text_and_never_name_keys_or_values() {
    let objects = logged(&[]).await;
    for line in objects.lines() {
        let object: serde_json::Value = serde_json::from_str(line).expect(line);
        for field in ["timestamp", "level", "message"] {
            assert!(object[field].is_string(), "{field}: {line}");
        }
    }
    let text = logged(&["--log-format=text"]).await;
    assert!(text.lines().all(|line| !line.starts_with('{')), "{text}");
    for log in [objects, text] {
        assert!(log.contains("node: serving") && log.contains("node: stopped"), "{log}");
        assert!(!log.contains("KEY") && !log.contains("VALUE"), "{log}");
    }
}

#[tokio::test]
async fn at_no_level_does_a_key_begin_a_line_or_a_value_show() {
    let log = logged(&["--log-format=text", "--log-level=info,quorate=trace"]).await;
    assert!(log.contains("DEBUG") && !log.contains("\nFORGED") && !log.contains("VALUE"), "{log}");
}

#[tokio::test]
async fn strangers_do_not_fill_the_log() {
    raise_file_limit();
    let home = tempfile::tempdir().unwrap();
    let mut node = Node::start(&home.path().join("data"), &["--max-connections=1"]);
    node.kv().await;
    // 256 may be silent beyond the limit; each one more is a line.
    let mut silent = Vec::new();
    for _ in 0..600 {
        silent.push(TcpStream::connect(&node.address).await.unwrap());
    }
    until("repeated lines are dropped", TIMEOUT, || {
        (node.dropped("repeated") >= 200).then_some(())
    });
    node.terminate().await;
    let mut log = String::new();
    node.stderr.take().unwrap().read_to_string(&mut log).unwrap();
    let logged = log.lines().filter(|line| line.contains("connection: rejected\"")).count();
    assert!((50..120).contains(&logged), "{logged} of 344\n{log}");
    let left_out = "\"like\":\"connection: rejected\"";
    let count: usize = log
        .lines()
        .filter(|line| line.contains(left_out))
        .map(|line| line.split("\"count\":").nth(1).unwrap())
        .map(|rest| rest.split([',', '}']).next().unwrap().parse::<usize>().unwrap())
        .sum();
    assert!(count >= 200, "{count} left out by the log's own words\n{log}");
}
