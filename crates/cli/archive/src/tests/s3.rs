//! S3 options, and the responses of a scripted server. The system tests use a real one.

use std::fs;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::s3::Bucket;
use crate::store::Store;

fn env(name: &str) -> Option<String> {
    match name {
        "AWS_ACCESS_KEY_ID" => Some("AKID".into()),
        "AWS_SECRET_ACCESS_KEY" => Some("hunter2\n".into()),
        "AWS_SESSION_TOKEN" => Some("hunter3".into()),
        _ => None,
    }
}

#[test]
fn credentials_come_from_the_environment_or_a_file() {
    let mut options = S3Options::default();
    assert_eq!(options.credentials(&env).unwrap(), ["AKID", "hunter2", "hunter3"]);
    fails(Bucket::open("b", &options, &|_| None), "no S3 credentials");
    let no_id = |name: &str| env(name).filter(|value| value != "AKID");
    fails(options.credentials(&no_id), "the environment has no AWS_ACCESS_KEY_ID");

    let file = tempfile::NamedTempFile::new().unwrap();
    options.credentials_file = Some(file.path().into());
    let text = "\u{feff}[default]\r\naws_access_key_id = a # main\r\n; aws_session_token = old\r\n\
                AWS_SECRET_ACCESS_KEY=\"b#/=\"\r\n[broken]\r\naws_access_key_id = hunter2\x07\r\n";
    for bytes in [text.into(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
        fs::write(&file, bytes).unwrap();
        assert_eq!(options.credentials(&env).unwrap(), ["a", "b#/="]);
    }
    for (profile, problem) in [("broken", "control character"), ("x", "no section [x]")] {
        options.profile = Some(profile.into());
        assert!(!fails(options.credentials(&env), problem).contains("hunter"));
    }
}

#[test]
fn invalid_options_are_named() {
    let none = S3Options::default;
    let endpoint = |url: &str| S3Options { endpoint: Some(url.into()), ..none() };
    for (options, flag) in [
        (endpoint("localhost:9000"), "--s3-endpoint"),
        (endpoint("http://id:hunter2@localhost"), "--s3-endpoint"),
        (S3Options { region: Some("a/b\n".into()), ..none() }, "--s3-region"),
        (S3Options { ca_file: Some("/dev/null".into()), ..none() }, "--s3-ca-file"),
        (S3Options { credentials_file: Some("/dev/zero".into()), ..none() }, "exceeds"),
    ] {
        assert!(!fails(Bucket::open("b", &options, &env), flag).contains("hunter"));
    }
}

#[tokio::test]
async fn outages_are_retried_and_errors_hold_no_secrets() {
    let error = |status: u16, code: &str| {
        let body = format!("<Error><Code>{code}</Code><Message>bad hunter3\n</Message></Error>");
        format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}")
    };
    let responses = [
        String::new(),
        error(503, "SlowDown"),
        error(412, "PreconditionFailed"),
        error(404, "NoSuchKey"),
        error(404, "NoSuchBucket"),
        error(403, "AccessDenied"),
    ];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    tokio::spawn(async move {
        for response in responses {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        }
    });
    let bucket =
        Bucket::open("b/p", &S3Options { endpoint, ..S3Options::default() }, &env).unwrap();
    assert_eq!(bucket.create("c", Name::Head, "".into()).await, Ok(false));
    assert_eq!(bucket.get("c", Name::Head, 1).await, Ok(None));
    fails(bucket.get("c", Name::Head, 1).await, "cannot read s3://b/p/c/head: NoSuchBucket");
    fails(bucket.chains().await, "AccessDenied: bad ***\\u000a; check the S3 credentials");
}
