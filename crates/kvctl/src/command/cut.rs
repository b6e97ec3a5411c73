//! `cut`: prints a time for snapshot reads and watches.

use clap::Args;

use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;

/// Arguments of `cut`.
#[derive(Debug, Args)]
#[command(after_help = "Pass the time to --at of get, scan and dump, or to watch --after.")]
pub struct CutArgs {
    /// Take the state at one real instant, even under clock skew; briefly delays all writers
    #[arg(long)]
    pub strict: bool,
}

pub async fn run(context: &mut Context, args: CutArgs) -> Result<Exit> {
    let call = context.client.cut();
    let call = if args.strict { call.strict() } else { call };
    let cut = context.wait_for("a cut", call.into_future()).await?;
    context.output.cut(&cut)?;
    Ok(Exit::Done)
}
