//! Notices for arguments that are in months, where minutes may have been meant.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Id};
use quorate_cli_format::records::ttl::month_notice;

/// The durations that are not parsed as such: those of `expire` and `cluster set`.
const OTHERS: [&str; 2] = ["lifetime", "duration"];

/// Returns a notice for each duration with the unit `M`, in any command.
pub fn month_notices(matches: &ArgMatches) -> BTreeSet<String> {
    let is_duration = |id: &&str| {
        OTHERS.contains(id) || matches!(matches.try_get_one::<Duration>(id), Ok(Some(_)))
    };
    let durations = matches.ids().map(Id::as_str).filter(is_duration);
    let texts = durations.filter_map(|id| matches.get_raw(id)).flatten();
    let own = texts.filter_map(|text| month_notice(text.to_str()?));
    own.chain(matches.subcommand().into_iter().flat_map(|(_, inner)| month_notices(inner)))
        .collect()
}
