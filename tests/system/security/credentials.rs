//! Reloading credentials, and credential files as Windows saves them.

#![cfg(feature = "full")]

use std::fs::{self, File};
use std::process::Command;

use quorate_client::api::AddUser;
use quorate_client::api::change_auth_request::Change;
use quorate_tests::cluster::{Certificates, TIMEOUT};
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, until};

use super::{HOUR, anonymous, assert_has, kvctl, owns, start_with, token};

async fn one_node(arguments: &[&str]) -> Cluster {
    start_with(ClusterOptions::of(1, 1, arguments)).await
}

/// A line as Notepad saves it, and as Windows PowerShell does.
fn windows(line: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{line}\r\n");
    [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reload_command_of_the_unit_keeps_a_node_serving() {
    let mut cluster = one_node(&[]).await;
    let unit = include_str!("../../../deploy/systemd/kvnode.service");
    let reload = unit.lines().find_map(|it| it.strip_prefix("ExecReload=")).expect("a command");
    let pid = cluster.pid(1).to_string();
    let status = Command::new("sh").args(["-c", reload]).env("MAINPID", pid).status();
    assert!(status.expect("sh starts").success());
    until("the node reloads", TIMEOUT, || {
        cluster.log(1).contains("certificates: reloading").then_some(())
    });
    cluster.client().put("k", "v").await.expect("a put");
    assert_eq!(cluster.stop(1), Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_list_that_goes_back_is_in_the_status_and_the_log() {
    let cluster = one_node(&[]).await;
    let (admin, file) = (cluster.admin().expect("TLS"), cluster.directory().join("certs/ca.crl"));
    let old = fs::read(&file).expect("the list");
    cluster.certificates().revoke(cluster.certificates().of_user("ada"));
    until("the node reloads", TIMEOUT, || cluster.log(1).contains("read again").then_some(()));
    fs::write(&file, old).expect("the list");
    until("the node warns", TIMEOUT, || {
        let texts = [kvctl(&cluster, &admin, "status", "", 0), cluster.log(1)];
        texts.iter().all(|text| text.contains("went back to an older one")).then_some(())
    });
    assert!(!cluster.log(1).contains("Some("), "{}", cluster.log(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn jwks_and_token_files_from_windows_work() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let keys = r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "KEY"}]}"#;
    fs::write(&file, &windows(&keys.replace("KEY", &"A".repeat(43)))[1]).expect("the keys");
    let jwks = file.path().to_string_lossy();
    let cluster = one_node(&["--jwks-file", &jwks, "--jwt-issuer", "idp"]).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    let (token, tls) = (token(&cluster, "ada", "app", HOUR).await, anonymous(&cluster));
    let [bearer, session] = ["bearer", "session"].map(|name| cluster.directory().join(name));
    let line =
        format!("whoami --bearer-file {} --token-file {}", bearer.display(), session.display());
    for (token, empty) in windows(&token).into_iter().zip(windows("")) {
        fs::write(&bearer, token).and_then(|()| fs::write(&session, empty)).expect("the files");
        assert_has(&kvctl(&cluster, &tls, &line, "", 0), "ada");
    }
    fs::write(&bearer, "\r\n").expect("the file");
    assert_has(&kvctl(&cluster, &tls, &line, "", 5), "holds no token");
    let client = cluster.client_with(Some(&tls));
    client.set_bearer_token(&format!("\u{feff}{token}\r\n")).expect("a token");
    assert_eq!(client.who_am_i().await.expect("an answer").principal, "ada");
}

#[tokio::test(flavor = "multi_thread")]
async fn password_files_from_windows_work() {
    // In UTF-16, this letter contains the byte of a line feed.
    const PASSWORD: &str = "correct \u{10a} horse";
    let cluster = one_node(&[]).await;
    cluster.enable_auth().await;
    let run = |line: &str, input: &[u8]| {
        let file = cluster.directory().join("password");
        fs::write(&file, input).expect("a file");
        let output = Command::new(binaries::path("kvctl"))
            .args(["--endpoints", &cluster.endpoints(), "--timeout", "30s"])
            .args(Certificates::flags(&cluster.admin().expect("TLS")))
            .args(line.split(' '))
            .env("XDG_STATE_HOME", cluster.directory().join(line))
            .stdin(File::open(file).expect("a file"))
            .output()
            .expect("kvctl runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{line}: {said}");
        said
    };
    let [notepad, powershell] = windows(PASSWORD);
    run("user add ada --password", &notepad);
    cluster.client_with(cluster.admin().as_ref()).login("ada", PASSWORD).await.expect("a login");
    run("login ada", &powershell);
    run("login ada", format!("{PASSWORD} \r\n").as_bytes());

    // What a released kvctl stored for the same file.
    let password = format!("\u{feff}{PASSWORD}");
    let bob = AddUser { user: "bob".into(), password, ..AddUser::default() };
    cluster.change_auth(Change::AddUser(bob)).await;
    run("login bob", &notepad);
    let said = run("passwd bob", &[&notepad[..], b"battery staple \r\n"].concat());
    assert_has(&said, "ends with whitespace");
}
