//! `kvharness check`: checks or exports a recorded history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::Path;

use quorate_checker::{History, Options, Verdict, check, elle, knossos, porcupine};

use super::Fatal;
use super::args::{CheckArgs, Export};

fn open(path: &Path) -> Result<BufReader<File>, Fatal> {
    let file = File::open(path).map_err(Fatal::io(format!("cannot read {}", path.display())))?;
    Ok(BufReader::new(file))
}

pub(crate) fn run(args: &CheckArgs) -> Result<Verdict, Fatal> {
    let wrong = |path: &Path, error| Fatal::Usage(format!("{}: {error}", path.display()));
    let history = History::read(open(&args.history)?);
    let mut history = history.map_err(|error| wrong(&args.history, error))?;
    // A run writes both files to the same directory.
    let beside = Some(args.history.with_file_name("entries.jsonl")).filter(|path| path.exists());
    if let Some(path) = args.entries.as_ref().or(beside.as_ref()) {
        let settled = history.resolve(open(path)?).map_err(|error| wrong(path, error))?;
        eprintln!("{} resolves {settled} unknown outcomes", path.display());
    }
    let mut out = BufWriter::new(std::io::stdout().lock());
    let printed = Fatal::io("cannot print");
    if let Some(export) = args.export {
        let exported = match export {
            Export::Porcupine => porcupine(&history, &mut out),
            Export::Knossos => {
                let key = args.key.clone().or_else(|| busiest(&history));
                let key = key.ok_or_else(|| Fatal::Usage("no request names a key".into()))?;
                knossos(&history, &key, &mut out)
            }
            Export::Elle => elle(&history, &mut out),
        };
        exported.and_then(|()| out.flush()).map_err(printed)?;
        return Ok(Verdict::Valid);
    }
    let report = check(&history, &Options { budget: args.budget });
    if let Some(path) = &args.html {
        super::summary::page(path, &history, &report)?;
    }
    writeln!(out, "{report}").and_then(|()| out.flush()).map_err(printed)?;
    Ok(report.verdict)
}

/// Returns the most frequently accessed key.
fn busiest(history: &History) -> Option<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for step in history.operations.iter().flat_map(|operation| &operation.request.steps) {
        *counts.entry(&step.key).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(key, _)| key.to_owned())
}
