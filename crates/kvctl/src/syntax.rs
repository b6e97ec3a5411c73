//! The forms of a command line beyond those that the commands declare. The rules apply to the whole
//! tree, so a new command gets them too.

mod examples;
mod groups;
mod months;
mod rephrase;
mod synonyms;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::error::ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand};
use clap::{ArgMatches, Command};

pub use self::examples::with_examples;
pub use self::months::month_notices;
pub use self::synonyms::extend;

/// Bounds the rephrasing of one command line.
const REPHRASINGS_MAX: usize = 4;

/// Parses a command line. Only one that is invalid as it stands is rephrased.
pub fn parse(tree: fn() -> Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let mut words = words.to_vec();
    for _ in 0..REPHRASINGS_MAX {
        let error = match tree().try_get_matches_from(&words) {
            Ok(matches) => return Ok(matches),
            Err(error) => error,
        };
        if matches!(error.kind(), DisplayHelp | DisplayHelpOnMissingArgumentOrSubcommand) {
            return groups::with_grouped_help(tree()).try_get_matches_from(&words);
        }
        words = rephrase::rephrase(tree(), &words, error)?;
    }
    tree().try_get_matches_from(words)
}
