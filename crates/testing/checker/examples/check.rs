//! Checks history files and exits with 0 (valid), 1 (violation) or 2 (unknown):
//! `cargo run --release -p quorate-checker --example check -- FILE…`

use std::error::Error;
use std::fs::File;
use std::io::BufReader;
use std::process::ExitCode;

use quorate_checker::{History, Options, Verdict, check};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut worst = Verdict::Valid;
    for path in std::env::args().skip(1) {
        let file = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
        let history = History::read(BufReader::new(file)).map_err(|e| format!("{path}: {e}"))?;
        if history.is_truncated {
            println!("{path}: the last line was cut off, and is left out");
        }
        let report = check(&history, &Options::default());
        println!("{path}: {report}");
        worst = worst.max(report.verdict);
    }
    Ok(worst.exit_code().into())
}
