//! Names what a recovery loses. Scripts parse the lines that begin with `lost`.

use std::time::{Duration, UNIX_EPOCH};

use quorate_node::recover::Recovery;
use quorate_proto::span::KeyRange;

/// The lines of keys and ranges per shard, without `--all-losses`.
const LINES_MAX: usize = 20;

pub(super) fn print_all(recovery: &Recovery, lists_all: bool, print: fn(&str)) {
    for (shard, saved) in &recovery.shards {
        let (lost, keyspace) = (recovery.lost_keys(*shard), recovery.keyspace_of(*shard));
        let place = format!("shard {shard} keyspace {}", keyspace.unwrap_or_default());
        let listed = if lists_all { lost.len() } else { lost.len().min(LINES_MAX) };
        lost[..listed].iter().for_each(|keys| print(&line(&place, keys)));
        if listed < lost.len() {
            print(&format!(
                "... and {} more; pass --all-losses to list them\n",
                lost.len() - listed
            ));
        }
        let Some(saved) = saved else { continue };
        if let Some((index, time_ms)) = saved.lost_after() {
            let time = time(time_ms);
            print(&format!("lost writes: shard {shard} after index {index}, time {time}\n"));
        }
        if saved.is_unverified() {
            print(&format!(
                "Shard {shard} is unverified: its rows were found without a header that describes \
                 them, so keys may be missing, outdated or undeleted.\n"
            ));
        }
        if !saved.lost_records().is_empty() {
            print(&format!("Shard {shard} may lose {}.\n", saved.lost_records().join(", ")));
        }
    }
}

/// Formats a log time in Unix milliseconds. A shard has none before its first write.
pub(super) fn time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms);
    if time_ms == 0 { "-".to_owned() } else { humantime::format_rfc3339_seconds(time).to_string() }
}

fn line(place: &str, keys: &KeyRange) -> String {
    let start = quoted(&keys.start);
    if *keys == KeyRange::of_key(&keys.start) {
        return format!("lost key: {place} key {start}\n");
    }
    let end = if keys.end.is_empty() { "end".to_owned() } else { quoted(&keys.end) };
    format!("lost range: {place} from {start} to {end}\n")
}

/// Quotes a key as one word of printable ASCII.
fn quoted(key: &[u8]) -> String {
    let escape = |byte: &u8| match *byte {
        byte if byte.is_ascii_graphic() && !b"\"\\".contains(&byte) => char::from(byte).to_string(),
        byte => format!("\\x{byte:02x}"),
    };
    format!("\"{}\"", key.iter().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stays_one_word_of_text() {
        let key = KeyRange::of_key(b"a b\"\\\n\x1b\xff");
        assert_eq!(line("here", &key), "lost key: here key \"a\\x20b\\x22\\x5c\\x0a\\x1b\\xff\"\n");
        assert_eq!(line("here", &KeyRange::default()), "lost range: here from \"\" to end\n");
    }
}
