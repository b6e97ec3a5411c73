use super::*;

/// Every later release must read this file. Never edit it.
const VERSION_1: &str = include_str!("version-1.json");

#[test]
fn version_1_is_frozen() {
    let content = decode(VERSION_1.as_bytes()).unwrap();
    let grant = api::Grant::of_key(Right::Read, b"caf\xc3\xa9\xff").in_keyspace("orders");
    assert_eq!(content.roles[0].grants, [grant, api::Grant::of(Right::Monitor)]);
    let api::User { password, tokens, limits, .. } = &content.users[0];
    assert_eq!(password.as_ref().unwrap().hash[..], [2; 32]);
    assert_eq!(tokens[0].expires.map(|it| (it.seconds, it.nanos)), Some((1_800_000_000, 7)));
    assert_eq!((limits.unwrap().requests_per_second, content.limits.unwrap().in_flight), (500, 64));
    assert_eq!(encode(&content).unwrap(), VERSION_1);
}

#[test]
fn files_saved_on_windows_are_read() {
    let saved = format!("\u{feff}{}\x1a", VERSION_1.replace('\n', "\r\n"));
    let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [saved.as_bytes(), &utf16] {
        assert_eq!(decode(bytes).unwrap(), decode(VERSION_1.as_bytes()).unwrap());
    }
}

#[test]
fn an_expiry_takes_an_offset() {
    let content = decode(VERSION_1.replace("007Z", "007+02:00").as_bytes()).unwrap();
    assert_eq!(content.users[0].tokens[0].expires.unwrap().seconds, 1_800_000_000 - 7_200);
}

#[test]
fn errors_name_the_cause() {
    for (from, to, expected) in [
        (r#""version": 1"#, r#""version": 2, "groups": []"#, "it has version 2"),
        ("quorate-auth", "other", "its format is not"),
        (r#""end""#, r#""until\u001b""#, r"unknown field `until\u001b`"),
        (r#""end""#, r#""start""#, "duplicate field `start` at line 17"),
        ("monitor", "unspecified", r#"role "shop": unknown right"#),
        ("AQEB", "!", r#"user "ada": salt is not base64"#),
        ("2027-01-15", "15.01.2027", "expires must be a time"),
    ] {
        let error = decode(VERSION_1.replace(from, to).as_bytes()).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for length in 0..VERSION_1.trim_end().len() {
        assert!(decode(&VERSION_1.as_bytes()[..length]).is_err(), "{length} bytes");
    }
}
