//! TLS, authentication, authorization, limits and the audit log.

mod access_control;
mod api_abuse;
mod audit;
mod credentials;
mod no_secret;
mod peer_auth;
mod protocol_abuse;
mod secret_rotation;
pub(crate) mod throttling;
mod tls;
mod users;

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{ChangeToken, Grant, Right};
use quorate_client::{Client, TlsFiles};
use quorate_tests::cluster::Certificates;
use quorate_tests::{Cluster, ClusterOptions, binaries};

const SHARDS: u32 = 2;
const HOUR: Duration = Duration::from_secs(3_600);

/// Three nodes with TLS and these arguments.
async fn start(arguments: &[&str]) -> Cluster {
    start_with(ClusterOptions::of(3, SHARDS, arguments)).await
}

pub async fn start_with(options: ClusterOptions) -> Cluster {
    let mut cluster = Cluster::prepare(options);
    cluster.secure();
    cluster.start_all().await;
    cluster
}

/// The rights to read and write a prefix.
pub fn owns(prefix: &str) -> Vec<Grant> {
    [Right::Read, Right::Write].map(|right| Grant::of_prefix(right, prefix.as_bytes())).into()
}

/// The files of a client that has TLS and no certificate.
pub fn anonymous(cluster: &Cluster) -> TlsFiles {
    TlsFiles { identity: None, ..cluster.admin().expect("the cluster has TLS") }
}

pub fn client_of(cluster: &Cluster, user: &str) -> Client {
    cluster.client_with(Some(&cluster.certificates().of_user(user)))
}

pub async fn token(cluster: &Cluster, user: &str, name: &str, ttl: Duration) -> String {
    let new = ChangeToken { user: user.into(), name: name.into(), ttl: ttl.try_into().ok() };
    cluster.change_auth(Change::CreateToken(new)).await
}

/// A request with a token.
pub fn bearing<T>(token: Option<&str>, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(token) = token {
        let value = format!("Bearer {token}").parse().expect("a header");
        request.metadata_mut().insert("authorization", value);
    }
    request
}

/// Runs kvctl with these files and this input, and its logins in the cluster's directory; it must
/// end with `code`. Returns all that it has printed.
pub fn kvctl(cluster: &Cluster, tls: &TlsFiles, line: &str, input: &str, code: i32) -> String {
    let mut process = Command::new(binaries::path("kvctl"))
        .args(["--endpoints", &cluster.endpoints()])
        .args(Certificates::flags(tls))
        .args(line.split(' '))
        .env("XDG_STATE_HOME", cluster.directory())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("kvctl starts");
    // A command that does not read its input closes it.
    let _ = process.stdin.take().expect("a pipe").write_all(input.as_bytes());
    let output = process.wait_with_output().expect("kvctl ends");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "kvctl {line}: {said}");
    said
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}
