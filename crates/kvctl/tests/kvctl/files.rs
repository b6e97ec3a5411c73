//! Loading files from editors and spreadsheets, and the file that `dump` creates.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use quorate_client::api::Reason;
use quorate_fake_cluster::{Calls, FakeCluster, Step};
use rustix::process::Signal;

use crate::failures::{send, wait};
use crate::{call, call_with, program};

/// Runs `load ARGUMENTS` on a file with this text. Checks the exit code, the stored rows (as
/// `key=value`, joined by `|`) and a part of standard error.
#[track_caller]
fn load(arguments: &str, text: &str, code: i32, rows: &str, message: &str) {
    let (fake, directory) = (FakeCluster::single(), tempfile::tempdir().unwrap());
    let mut arguments = arguments.split(' ');
    let file = directory.path().join(arguments.next().unwrap());
    fs::write(&file, text).unwrap();
    let words: Vec<_> = ["load", file.to_str().unwrap()].into_iter().chain(arguments).collect();
    let called = call(&fake, &words);
    let stored = fake.state().store.rows.clone();
    let stored: Vec<_> = stored.iter().map(|(k, row)| [&k[..], &row.value].join(&b'=')).collect();
    let stored = String::from_utf8(stored.join(&b'|')).unwrap();
    assert_eq!((called.code, &*stored), (Some(code), rows), "{}", called.stderr);
    assert!(called.stderr.contains(message), "{}", called.stderr);
    assert_eq!(called.stderr.contains("line "), !message.is_empty(), "{}", called.stderr);
}

#[test]
fn carriage_returns_end_lines() {
    load("x.csv", "a,1\rb,2\rc,3\r", 0, "a=1|b=2|c=3", "");
    load("x.csv", "a,\"1\r2\"\rb\r", 2, "a=1\r2", "line 3: ");
    load("x.csv", "a,1\nb,2\rc,3\r\n", 0, "a=1|b=2|c=3", "line ends are mixed");
    load("x.tsv", "a\t1\rb\t2\r", 0, "a=1|b=2", "");
    load("x.tsv", "a\t1\r\r\nb\t2\r\r\n", 0, "a=1|b=2", "");
    load("x.tsv", "a\t1\r2\nb\t2\n", 0, "a=1\r2|b=2", "stored as data");
    load("x --delimiter ;", "a;1\rb;2\r", 0, "a=a;1|b=b;2", "");
    let json = "{\"key\":\"a\",\"value\":\"1\"}\r \t\r{\"key\":\"b\",\"value\":\"2\"}\r";
    load("x.jsonl", json, 0, "a=1|b=2", "");
}

#[test]
fn another_delimiter_is_an_error_that_names_the_flags() {
    let (prices, flags) = ("tea;1,50\nmilk;0,90\n", "--delimiter ';' --value-field 2");
    for text in [prices, "milk;0,90\r\ntea;1,50\r\n", "\"tea\";\"1,50\"\n", "a;1,5\nb;2\n"] {
        load("x.csv", text, 2, "", flags);
    }
    load("x.csv --delimiter ; --value-field 2", prices, 0, "milk=0,90|tea=1,50", "");
    load("x.csv --delimiter , --value-field 2", prices, 0, "milk;0=90|tea;1=50", "");
    load("x.csv --delimiter ;", prices, 0, "milk=milk;0,90|tea=tea;1,50", "");
    load("x.txt --key-field 1", "a,1\nb,2\n", 2, "", "--format csv --delimiter ','");
    load("x.csv", "b;1,2\na,3\n", 0, "a=3|b;1=2", "");
    load("x.csv", "b,1;2\na,3;4\n", 0, "a=3;4|b=1;2", "");
    load("x", "{\"key\":\"a\",\"value\":\"1\"}\n", 2, "", "--format jsonl");
    load("x.json", "[\n", 2, "", "jq -c");
}

#[test]
fn json_objects_and_numbers_are_stored_as_written() {
    let text = "{\"key\":\"a\",\"value\": {\"n\": [1.0]}}\r\n{\"key\":\"b\",\"value\":2.50}\r\n";
    load("x.jsonl", text, 0, "a={\"n\": [1.0]}|b=2.50", "");
}

#[test]
fn extensions_are_case_insensitive() {
    load("USERS.CSV --key-field 1", "1,Ada\n", 0, "1=1,Ada", "");
    load("x.Jsonl", "{\"key\":\"a\",\"value\":\"1\"}\n", 0, "a=1", "");
}

#[test]
fn a_header_is_skipped_with_a_notice() {
    for text in ["key,value\na,1\n", "Value ,KEY\n1,a\n", "\"key\";\"value\"\na;1\n"] {
        load("x.csv", text, 0, "a=1", "--no-header stores it");
    }
    load("x.csv", "\u{feff}key,value\nz,1\n", 0, "z=1", "skipped the header");
    load("x.csv", "key,value\r\n", 0, "", "skipped the header");
    load("x.csv", "id,key,value\n7,a,1\n", 0, "a=1", "only the columns key and value");
    load("x.tsv", "key\tvalue\na\t\\n\n", 0, "a=\n", "skipped the header");
    load("x.tsv", "\"key\"\t\"value\"\n\"a\"\t\"1\n2\"\n", 0, "a=1\n2", "skipped the header");
    load("x.csv -o json", "key,value\na,1\n", 0, "a=1", "{\"message\":\"line 1: ");
    load("x.csv --no-header", "key,value\na,1\n", 0, "a=1|key=value", "");
    load("x.csv --header", "key,value\nz,1\n", 0, "z=1", "");
    load("x.csv --header --key-field 2 --value-field 1", "id,name\n1,a\n", 0, "a=1", "'id,name'");
    load("x.csv", "b,\"x;key;value;y\"\na,1\n", 0, "a=1|b=x;key;value;y", "");
    load("x.tsv", "b\tid,key,value\na\t1\n", 0, "a=1|b=id,key,value", "");
}

#[test]
fn the_header_of_a_sorted_file_is_reported_and_follows_a_flag_with_any_line_ending() {
    let (lf, crlf) = ("key,value\nz,1\n", "key,value\r\nz,1\r\n");
    // Only the first can be a dump, which must not lose its key `key`.
    load("x.csv", lf, 0, "key=value|z=1", "use --header to skip it");
    load("x.csv", crlf, 0, "z=1", "--no-header stores it");
    for text in [lf, crlf] {
        load("x.csv --header", text, 0, "z=1", "");
        load("x.csv --no-header", text, 0, "key=value|z=1", "");
    }
}

#[test]
fn a_sep_line_sets_the_delimiter() {
    load("x.csv", "sep=;\r\nkey;value\r\ntea;1,50\r\n", 0, "tea=1,50", "skipped 'sep=;'");
    load("x.csv", "sep=,\na,1\n", 0, "a=1", "skipped 'sep=,'");
    load("x.csv --no-header", "sep=;\nkey;value\n", 0, "key=value", "skipped 'sep=;'");
    load("x.csv --no-header", "sep=,\na,1\n", 0, "a=1|sep==", "");
    load("x.csv --header", "sep=;\nid;name\na;1\n", 0, "a=1", "skipped 'sep=;'");
}

#[test]
fn released_dumps_load_whole_whatever_they_resemble() {
    load("x.csv", "key,value\nz,1\n", 0, "key=value|z=1", "--header");
    load("x.tsv", "key\tvalue\n", 0, "key=value", "--header");
    load("x.csv", "sep=,\nz,1\n", 0, "sep==|z=1", "like a dump");
    load("x.csv", "a;1,50\nb;0,90\n", 0, "a;1=50|b;0=90", "--value-field");
    load("x.csv", " ,\n", 0, " =", "");
    load("X.CSV", "a\t1,2\n", 0, "a=1,2", "TSV dump");
    load("X.JSON", "a\t1\n", 0, "a=1", "TSV dump");
}

#[test]
fn padding_of_spreadsheets_is_ignored() {
    load("x.csv", "a,1,\n  \nb,,\n,,\n", 0, "a=1|b=", "");
    load("x.tsv", "a\t1\t\n\t\t\n", 0, "a=1", "");
}

#[test]
fn records_are_not_cut_or_merged() {
    load("x.csv", "a,\"1\nb,\"2\n", 2, "", "closing quote");
    load("x.csv --key-field 1", "a,\"1\nb,\"2\n", 2, "", "closing quote");
    load("x.csv", "a,1\nb,2,\n", 2, "a=1", "found 3 fields");
    load("x.csv --value-field 2", "a,1\nb,2,50\n", 2, "a=1", "the first has 2");
}

#[test]
fn doubtful_records_are_stored_with_a_notice() {
    load("x.csv", "Title,\n,\na,1\n", 0, "Title=|a=1", "may be a title");
    load("x.csv", "a, 1\n", 0, "a= 1", "spaces after the delimiter");
    load("x.csv", "key, value\nb,\"1\"\na, 2\n", 0, "a= 2|b=1", "line 3: spaces after the");
    load("x.tsv", "a\t\"1,2\"\r\n", 0, "a=\"1,2\"", "quotes are stored");
    load("x.csv", "key,value\na,1\nkey,value\n", 0, "a=1|key=value", "line 3: this looks like");
}

#[test]
fn tsv_escapes_are_reported_with_the_flags_that_keep_backslashes() {
    let (paths, decoded) = ("a\t1\nb\tC:\\temp\\new\n", "a=1|b=C:\temp\new");
    load("x.tsv", paths, 0, decoded, r"line 2: escapes such as \t and \n are decoded");
    load("x.tsv", paths, 0, decoded, "not a dump, --value-field 2 keeps");
    load("x.tsv --value-field 2", paths, 0, r"a=1|b=C:\temp\new", "");
    load("x.tsv", "a\tC:\\Users\n", 2, "", "not a dump, --value-field 2 keeps");
    load("x.csv", "a,C:\\temp\n", 0, r"a=C:\temp", "");

    let (swapped, flags) = ("value\tkey\n1\ta\\\\b\n", "--key-field 2 --value-field 1");
    load("x.tsv", swapped, 0, r"a\b=1", flags);
    load(&format!("x.tsv {flags}"), swapped, 0, r"a\\b=1", "skipped the header");

    let notices = |text: &str| {
        let called = call_with(&FakeCluster::single(), &["load", "-"], text.as_bytes());
        assert_eq!(called.code, Some(0), "{called:?}");
        called.stderr.matches("are decoded").count()
    };
    assert_eq!(notices("a\t\\n\nb\t\\t\n"), 1);
    assert_eq!(notices("key\tvalue\tunused\na\t1\t\\n\n"), 0);
}

#[test]
fn a_title_above_the_header_is_an_error_except_in_a_dump() {
    load("x.csv", "Title,\n,\nkey,value\na,1\n", 2, "", "above the header in line 3");
    load("x.csv", "Title,\nkey,value\n", 0, "Title=|key=value", "both are stored");
}

#[test]
fn with_the_header_flag_a_title_is_skipped_or_reported() {
    for title in ["Stock,\n,\n", "Stock\nMay\n"] {
        load("x.csv --header", &format!("{title}value,key\n1,a\n"), 0, "a=1", "skipped the title");
        load("x.csv --key-field 1", &format!("{title}key,value\na,1\n"), 2, "", "a title above");
    }
    let sheet = "Stock,\n,\nid,name\na,1\n";
    load("x.csv --header", sheet, 0, "a=1|id=name", "use --skip-lines 2");
    load("x.csv --header --skip-lines 2", sheet, 0, "a=1", "line 3: skipped 'id,name'");
    load("x.csv --header", "Stock, May\nid,name\n", 0, "id=name", "'Stock, May' as the header");
    load("x.csv --header", ",name\na,1\n", 0, "a=1", "skipped ',name'");
    load("x.csv --skip-lines 1", "\"Stock\ra,1\r", 0, "a=1", "");
    load("x.csv --skip-lines 2", "sep=;\nStock\na;1\n", 0, "a=1", "skipped 'sep=;'");
    load("x.jsonl --skip-lines 1", "# May\n{\"key\":\"a\",\"value\":\"1\"}\n", 0, "a=1", "");
}

#[test]
fn null_never_changes_the_meaning_of_a_batch_operation() {
    let fake = FakeCluster::single();
    for field in ["if_revision", "if_value", "if_value_base64", "if_absent", "by"] {
        let line = format!(r#"{{"op":"incr","key":"k","{field}":null}}"#);
        let called = call_with(&fake, &["batch"], line.as_bytes());
        assert!(called.stderr.contains(&format!("line 1: {field} is null")), "{called:?}");
        called.ends(2);
    }
    let array = br#"["del","k",null,null,null,null,false,null,null,null]"#;
    call_with(&fake, &["batch"], array).ends(2);
    assert!(fake.writes().is_empty());
    let unused =
        br#"{"op":"del","key":"k","value":null,"by":null,"if_revision":0,"if_value":null}"#;
    call_with(&fake, &["batch"], unused).ends(0);
}

#[test]
fn a_batch_takes_any_line_ends() {
    let text = b"{\"op\":\"incr\",\"key\":\"a\"}\r{\"op\":\"incr\",\"key\":\"b\"}\r\n";
    assert_eq!(call_with(&FakeCluster::single(), &["batch"], text).ends(0), "a\t1\nb\t1\n");
}

#[test]
fn a_dump_appears_only_when_it_is_complete() {
    let (fake, directory) = (FakeCluster::single(), tempfile::tempdir().unwrap());
    let file = directory.path().join("ALL.CSV");
    let words = ["dump", "--file", file.to_str().unwrap()];
    let entries = || directory.path().read_dir().unwrap().count();
    call(&fake, &["put", "k", "v"]).ends(0);
    fake.always_on(1, Calls::Reads, Step::Refuse(Reason::PermissionDenied));
    call(&fake, &words).ends(5);
    assert_eq!(entries(), 0);

    fake.always_on(1, Calls::Reads, Step::Hang);
    for (signal, left) in [(Signal::INT, 0), (Signal::KILL, 1)] {
        let mut command = program();
        let mut child =
            command.args(["--endpoints", &fake.addresses[0]]).args(words).spawn().unwrap();
        let begun = Instant::now();
        while entries() == 0 {
            assert!(begun.elapsed() < Duration::from_secs(30), "the dump did not begin");
            std::thread::sleep(Duration::from_millis(5));
        }
        send(&child, signal);
        wait(&mut child);
        assert_eq!((file.exists(), entries()), (false, left));
    }

    fake.always_on(1, Calls::Reads, Step::Answer);
    call(&fake, &words).ends(0);
    assert!(call(&fake, &words).stderr.contains("File exists"));
    assert_eq!(fs::read(&file).unwrap(), b"k,v\n");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn flags_take_the_durations_and_sizes_of_settings() {
    let fake = FakeCluster::single();
    let words = ["bench", "put", "--count=1", "--value-size=1.5Ki", "--timeout=1min 30 s"];
    call(&fake, &words).ends(0);
    assert_eq!(fake.state().store.rows.values().next().unwrap().value.len(), 1536);
    call(&fake, &["put", "k", "v", "--timeout=18446744073709551615s"]).ends(0);
}
