//! The HTTP API, through curl, and the Monitor service. `tests/console` drives the console.

mod access;
mod console;
mod dev;
mod keys;
mod monitor;
mod prefix;
mod retries;
mod streams;
mod watch;

use std::process::Command;

use quorate_tests::needs::{Need, met};
use quorate_tests::ports::{Port, lease};
use quorate_tests::{Cluster, ClusterOptions};
use serde_json::Value;

/// A base URL, and the flags of every request.
#[derive(Clone)]
struct Curl {
    url: String,
    flags: Vec<String>,
    _port: Option<Port>,
}

#[derive(Debug)]
struct Reply {
    status: u16,
    head: String,
    body: String,
}

/// Returns a cluster that is not started, and a client of each node; `None` without curl.
fn prepare<const N: usize>(arguments: &[&str]) -> Option<(Cluster, [Curl; N])> {
    let mut cluster = met("http", Need::Curl)
        .then(|| Cluster::prepare(ClusterOptions::of(N as u64, 3, arguments)))?;
    let nodes = std::array::from_fn(|index| {
        let port = lease(1).remove(0);
        cluster.set_env(index as u64 + 1, "QUORATE_HTTP_LISTEN", port.address());
        Curl { url: format!("http://{}", port.address()), flags: Vec::new(), _port: Some(port) }
    });
    Some((cluster, nodes))
}

impl Curl {
    fn with(&self, flags: &[&str]) -> Self {
        let mut this = self.clone();
        this.flags.extend(flags.iter().map(|it| (*it).to_owned()));
        this
    }

    fn header(&self, header: &str) -> Self {
        self.with(&["-H", header])
    }

    fn command(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command
            .args(["-sSNg", "--noproxy", "*", "--path-as-is", "--max-time", "120"])
            .args(&self.flags)
            .arg(format!("{}{path}", self.url));
        command
    }

    fn get(&self, path: &str) -> Reply {
        let output = self.command(path).arg("-i").output().expect("curl starts");
        let text = String::from_utf8_lossy(&output.stdout);
        let parts = text.trim_start_matches("HTTP/1.1 100 Continue\r\n\r\n").split_once("\r\n\r\n");
        let (head, body) = parts.unwrap_or_else(|| panic!("{path}: {output:?}"));
        let status = head.split(' ').nth(1).and_then(|it| it.parse().ok()).expect("a status");
        Reply { status, head: head.into(), body: body.into() }
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Reply {
        self.with(&["-X", method, "--data-binary", body]).get(path)
    }

    fn put(&self, key: &str, value: &str) -> Reply {
        self.send("PUT", &format!("/v1/kv/{key}"), value)
    }

    fn rpc(&self, method: &str, body: &str) -> Reply {
        self.send("POST", &format!("/v1/rpc/{method}"), body)
    }
}

impl Reply {
    #[track_caller]
    fn is(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    #[track_caller]
    fn says(self, status: u16, text: &str) -> Self {
        assert!(self.body.contains(text), "no {text:?} in {self:?}");
        self.is(status)
    }

    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(": ")).unwrap_or("")
    }

    fn json(&self) -> Value {
        self.body.parse().unwrap_or_else(|_| panic!("{self:?}"))
    }
}

/// Returns a field of each element of an array, as text.
fn column(array: &Value, field: &str) -> Vec<String> {
    let cells = array.as_array().into_iter().flatten().map(|it| &it[field]);
    cells.map(|it| it.as_str().map_or_else(|| it.to_string(), str::to_owned)).collect()
}
