//! Runs a fuzz target under `cargo test`: first its minimised corpus, then seeded mutations of it.

use std::hash::{DefaultHasher, Hasher};
use std::panic::catch_unwind;

/// Reads `tests/fuzz/corpus/NAME.txt`, which has a line of hexadecimal digits for each input.
pub fn corpus(name: &str) -> Vec<Vec<u8>> {
    let (top, _) = env!("CARGO_MANIFEST_DIR").rsplit_once("/crates/").expect("a crate's directory");
    let file = format!("{top}/tests/fuzz/corpus/{name}.txt");
    let byte = |line: &str, at| u8::from_str_radix(&line[at..at + 2], 16).expect("digits");
    let input = |line: &str| (0..line.len()).step_by(2).map(|at| byte(line, at)).collect();
    let text = std::fs::read_to_string(file).expect("the corpus");
    text.lines().map(input).collect()
}

/// Runs a body on its corpus, and then on drawn inputs. `QUORATE_SEED` overrides the fixed seed.
pub fn replay(name: &str, body: fn(&[u8])) {
    let corpus = corpus(name);
    assert!(!corpus.is_empty(), "inputs are missing");

    let seed = std::env::var("QUORATE_SEED");
    // The full tier sets a fresh seed, with which more mutations are worth trying.
    let mutations = if seed.is_ok() { 1_000 } else { 200 };
    let seed = seed.map_or(1, |seed| seed.parse().expect("QUORATE_SEED must be a u64"));
    let mut state = DefaultHasher::new();
    let mut below = |bound: usize| {
        state.write_u64(seed);
        state.finish() as usize % bound
    };
    // A piece of one input gives way to a piece of another, or to one byte.
    let drawn = (0..mutations).map(|_| {
        let (mut input, other) =
            (corpus[below(corpus.len())].clone(), &corpus[below(corpus.len())]);
        let (at, from, length) = (below(input.len() + 1), below(other.len() + 1), below(8));
        let piece = match length {
            0..4 => vec![below(256) as u8],
            _ => other[from..].iter().copied().take(below(32)).collect(),
        };
        input.splice(at..input.len().min(at + length % 4), piece);
        input
    });
    for input in corpus.iter().cloned().chain(drawn) {
        let outcome = catch_unwind(|| body(&input));
        assert!(outcome.is_ok(), "QUORATE_SEED={seed}: {name} fails on {input:02x?}");
    }
}
