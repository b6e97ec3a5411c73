//! `time`: manages log times that are ahead of the clocks.

use std::time::UNIX_EPOCH;

use clap::Subcommand;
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
        /// UTC time such as 2031-05-01T12:00:00Z, or Unix milliseconds; 0 withdraws an earlier one
        #[arg(value_parser = unix_millis)]
        time: u64,
    },
}

fn unix_millis(text: &str) -> Result<u64, &'static str> {
    let from_date = || {
        let time = humantime::parse_rfc3339_weak(text).ok()?;
        time.duration_since(UNIX_EPOCH).ok().map(millis_up)
    };
    // Seconds and microseconds have other lengths, and would be far from what was meant.
    let millis = text
        .parse()
        .ok()
        .filter(|ms| *ms == 0 || (13..=15).contains(&text.len()))
        .or_else(from_date);
    millis.ok_or("expected a UTC time such as 2031-05-01T12:00:00Z, or Unix milliseconds")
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
