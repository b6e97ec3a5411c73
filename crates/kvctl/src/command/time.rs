//! `time`: manages log times that are ahead of the clocks.

use std::time::UNIX_EPOCH;

use clap::Subcommand;
use quorate_util::units::{TimeError, parse_time};
use serde_json::json;

use crate::cli::Format;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;
use crate::output::describe;
use crate::output::json::millis_up;

/// The subcommands of `time`.
#[derive(Debug, Subcommand)]
pub enum TimeCommand {
    /// Let every shard advance its log time to TIME, which ends TIME_AHEAD errors
    #[command(after_help = "\
Correct the wrong clock first. Log times never move back, and the sessions of a shard do not expire
while its log time is ahead of the clocks.")]
    Accept {
        /// Time such as 2031-05-01T12:00:00Z, or Unix milliseconds; 0 withdraws an earlier one
        #[arg(value_parser = unix_millis)]
        time: u64,
    },
}

fn unix_millis(text: &str) -> Result<u64, String> {
    // Seconds and microseconds have other lengths, and would be far from what was meant.
    if let Ok(millis) = text.parse::<u64>()
        && (millis == 0 || (13..=15).contains(&text.len()))
    {
        return Ok(millis);
    }
    match parse_time(text) {
        // Scripts rely on this command's default of UTC.
        Ok(time) | Err(TimeError::NoZone { in_utc: time }) => {
            Ok(millis_up(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
        }
        Err(error @ TimeError::Malformed) => Err(format!("{error}, or Unix milliseconds")),
        Err(error) => Err(error.to_string()),
    }
}

pub async fn run(context: &mut Context, TimeCommand::Accept { time }: TimeCommand) -> Result<Exit> {
    let in_flight = context.interrupt.write_in_flight();
    let time_ms = context.wait_for("the meta group", context.client.accept_time(time)).await?;
    drop(in_flight);
    context.record_applied(None);
    match context.output.format_or(Format::Raw) {
        Format::Json => context.output.json(&json!({ "time_ms": time_ms }))?,
        _ if time_ms == 0 => context.output.line("no time ahead of the clocks is accepted")?,
        _ => {
            context.output.line(format!("log times may advance to {}", describe::time(time_ms)))?;
        }
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_in_utc_unless_it_has_an_offset() {
        for text in ["2031-05-01 12:00:00", "2031-05-01T14:00+02:00", "1935403200000"] {
            assert_eq!(unix_millis(text), Ok(1_935_403_200_000), "{text}");
        }
        assert!(unix_millis("1935403200").is_err());
    }
}
