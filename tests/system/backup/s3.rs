//! Backups in MinIO, an S3-compatible server that each test starts on loopback.

#![cfg(feature = "full")]

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use quorate_archive::{Archive, Commit, Keyspace, Row, S3Options};
use quorate_tests::needs::{self, Need};
use quorate_tests::ports::{self, Port};
use quorate_tests::{Cluster, ClusterOptions, Exit, WatchedProcess, binaries, named, until};
use quorate_tls::issue::CertificateAuthority;
use tempfile::TempDir;

use super::backups::put_and_follow;

const KEY_ID: &str = "test-key-id";
const SECRET: &str = "test-secret-key";
const PREFIX: &str = "bucket/site a+b%ü/daily";
const TIMEOUT: Duration = Duration::from_secs(120);

struct Minio {
    process: Option<WatchedProcess>,
    port: Port,
    ca_file: Option<PathBuf>,
    home: TempDir,
    secret: &'static str,
}

impl Minio {
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a directory");
        for directory in ["data/bucket", "certs"] {
            fs::create_dir_all(home.path().join(directory)).expect("a directory");
        }
        Self { process: None, port: ports::lease(1).remove(0), ca_file: None, home, secret: SECRET }
    }

    fn enable_tls(&mut self) {
        let (home, end) = (self.home.path(), SystemTime::now() + Duration::from_hours(24));
        let authority = CertificateAuthority::create(&home.join("ca"), end).expect("a CA");
        let files = authority.node(1, &["127.0.0.1".into()], end).expect("a certificate");
        let (certificate, key) = files.identity.expect("a certificate and key");
        fs::copy(certificate, home.join("certs/public.crt")).expect("a copy");
        fs::copy(key, home.join("certs/private.key")).expect("a copy");
        self.ca_file = files.authorities;
    }

    fn start(&mut self) {
        let mut command = Command::new("minio");
        command
            .args(["server", "--address", &self.port.address(), "--certs-dir", "certs", "data"])
            .current_dir(self.home.path())
            .env("HOME", self.home.path())
            .envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", self.secret)])
            .envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|it| (it, "off")));
        self.process.insert(WatchedProcess::spawn(&mut command)).line(&["API: http"]);
    }

    fn endpoint(&self) -> String {
        let scheme = if self.ca_file.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.port.address())
    }

    /// A `kvctl backup` command on a system without CA certificates, like the image.
    fn backup_at(&self, cluster: &Cluster, arguments: &str, prefix: &str) -> Command {
        let mut command = Command::new(binaries::path("kvctl"));
        command
            .args(["--endpoints", &cluster.endpoints(), "backup"])
            .args(arguments.split(' '))
            .args([&format!("s3://{prefix}"), "--s3-endpoint", &self.endpoint()])
            .env_clear()
            .env("HOME", self.home.path())
            .env("SSL_CERT_FILE", "/dev/null")
            .envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)])
            .envs(self.ca_file.iter().map(|file| ("AWS_CA_BUNDLE", file)));
        command
    }

    fn backup(&self, cluster: &Cluster, arguments: &str) -> Command {
        self.backup_at(cluster, arguments, PREFIX)
    }

    fn archive(&self) -> Archive {
        let file = self.home.path().join("credentials");
        let text = format!("[test]\naws_access_key_id={KEY_ID}\naws_secret_access_key={SECRET}\n");
        fs::write(&file, text).expect("a file");
        let options = S3Options {
            endpoint: Some(self.endpoint()),
            region: Some("us-east-1".into()),
            ca_file: self.ca_file.clone(),
            credentials_file: Some(file),
            profile: Some("test".into()),
            ..S3Options::default()
        };
        Archive::open(format!("s3://{PREFIX}"), &options).expect("valid options")
    }

    /// The server's directories for the objects whose names have this prefix.
    fn objects(&self, prefix: &str) -> Vec<PathBuf> {
        let entries = |path| fs::read_dir(path).into_iter().flatten().flatten();
        entries(self.home.path().join("data").join(PREFIX))
            .flat_map(|chain| entries(chain.path()))
            .filter(|object| object.file_name().to_string_lossy().starts_with(prefix))
            .map(|object| object.path())
            .collect()
    }
}

#[track_caller]
fn run(command: &mut Command, succeeds: bool) -> String {
    let output = command.output().expect("kvctl runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.success(), succeeds, "{text}");
    assert!(!text.contains(SECRET), "{text}");
    text
}

#[track_caller]
fn fails(command: &mut Command, cause: &str) {
    let text = run(command, false);
    assert!(text.contains(cause), "{text}");
}

async fn small_cluster() -> Cluster {
    Cluster::start(ClusterOptions::of(1, 2, &[])).await
}

/// Adds an increment for each of the keys of [`named::fill`], much faster than kvctl could.
async fn add_increments(archive: &Archive, name: &str, count: u32) {
    let chain = archive.list().await.expect("a listing").remove(0).name;
    let mut writer = archive.append(&chain).await.expect("an intact chain");
    let last = writer.last().expect("a manifest").clone();
    let keyspaces = vec![Keyspace { base: false, ..last.keyspaces[0].clone() }];
    for (number, time) in (0..count).zip(last.time + 1..) {
        let (key, value) = (format!("{name}-{number}").into(), format!("{name} {number}").into());
        writer.change(0, &Row { key, value, time, ..Row::default() }).await.expect("an upload");
        let commit = Commit { time, keyspaces: keyspaces.clone(), ..Commit::default() };
        writer.commit(commit).await.expect("a commit");
    }
    writer.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_chain_is_restored_and_pruned_over_tls() {
    if !needs::met("a_long_chain_is_restored_and_pruned_over_tls", Need::Minio) {
        return;
    }
    let mut minio = Minio::new();
    minio.enable_tls();
    minio.start();
    let (source, target) = tokio::join!(small_cluster(), small_cluster());
    let backup = |arguments| minio.backup(&source, arguments);

    let wrong = format!("{SECRET}-2");
    fails(backup("create").env("AWS_SECRET_ACCESS_KEY", wrong), "SignatureDoesNotMatch");
    fails(backup("verify").env("AWS_ACCESS_KEY_ID", "unknown"), "check the S3 credentials");
    fails(backup("create").env_remove("AWS_CA_BUNDLE"), "--s3-ca-file");
    fails(&mut minio.backup_at(&source, "create", "absent/x"), "NoSuchBucket");
    assert!(minio.objects("").is_empty());

    for (name, arguments) in [("base", "create"), ("change", "create --incremental")] {
        named::fill(&source.client(), name, 20).await;
        run(&mut backup(arguments), true);
    }
    add_increments(&minio.archive(), "paged", 520).await;
    assert!(minio.objects("").len() > 1000, "a listing has several pages");
    run(&mut backup("verify"), true);
    run(&mut minio.backup(&target, "restore"), true);
    for (name, count) in [("base", 20), ("change", 20), ("paged", 520)] {
        named::check(&target.client(), name, count).await;
    }

    fs::remove_dir_all(&minio.objects("manifest-0000000522")[0]).unwrap();
    fails(&mut backup("verify"), "manifest-0000000522 is missing");
    run(&mut backup("create"), true);
    run(&mut backup("prune --keep 1"), true);
    assert_eq!(minio.objects("").len(), 4, "a head, a manifest, a base and a catalog entry");
    run(&mut backup("verify"), true);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_outlasts_a_crash_of_the_store() {
    if !needs::met("an_upload_outlasts_a_crash_of_the_store", Need::Minio) {
        return;
    }
    let mut minio = Minio::new();
    minio.start();
    let (source, target) = tokio::join!(small_cluster(), small_cluster());
    let client = source.client();
    for key in 0..48 {
        client.put(key.to_string(), vec![key; 256 << 10]).await.unwrap();
    }

    let mut backup = WatchedProcess::spawn(&mut minio.backup(&source, "create --rate-limit 2MiB"));
    until("an object is stored", TIMEOUT, || minio.objects("base-").pop());
    minio.process = None;
    assert!(minio.objects("manifest-").is_empty(), "the backup is still running");
    let listener =
        until("the port is free", TIMEOUT, || TcpListener::bind(minio.port.address()).ok());
    listener.set_nonblocking(true).unwrap();
    for _ in 0..3 {
        until("an upload fails", TIMEOUT, || listener.accept().ok());
    }
    drop(listener);
    minio.start();
    assert_eq!(backup.wait_exit(), Exit::Code(0), "{:?}", backup.rest());

    run(&mut minio.backup(&source, "verify"), true);
    run(&mut minio.backup(&target, "restore"), true);
    let client = target.client();
    for key in 0..48_u8 {
        assert!(client.get(key.to_string()).await.unwrap().value == vec![key; 256 << 10]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_continuous_backup_outlasts_its_credentials() {
    if !needs::met("an_encrypted_continuous_backup_outlasts_its_credentials", Need::Minio) {
        return;
    }
    let mut minio = Minio::new();
    minio.enable_tls();
    minio.start();
    let (cluster, home) = (small_cluster().await, minio.home.path().to_owned());
    let store_secret = |secret| {
        let text = format!("[default]\naws_access_key_id={KEY_ID}\naws_secret_access_key={secret}");
        fs::write(home.join("keys"), text).unwrap();
    };
    store_secret(SECRET);
    fs::write(home.join("sse"), [7; 32]).unwrap();
    let backup = |minio: &Minio, arguments: &str| {
        let mut command = minio.backup(&cluster, arguments);
        command.current_dir(&home).args(["--s3-credentials-file=keys", "--s3-sse-key-file=sse"]);
        command
    };
    let follow = "create --follow --interval 200ms -o json";
    let mut follower = WatchedProcess::spawn(&mut backup(&minio, follow));
    follower.line(&["incremental"]);
    fails(&mut minio.backup(&cluster, "verify"), "--s3-sse-key-file");

    (minio.process, minio.secret) = (None, "renewed-secret-key");
    minio.start();
    fails(&mut backup(&minio, "verify"), "SignatureDoesNotMatch");
    store_secret(minio.secret);
    put_and_follow(&cluster, &mut follower, "late").await;
    run(&mut backup(&minio, "restore --as copy"), true);
    assert!(cluster.client().keyspace("copy").get("late").await.unwrap().found);
}
