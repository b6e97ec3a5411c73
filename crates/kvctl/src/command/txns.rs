//! `txns`: lists prepared transactions and the requests that wait for them.

use bytes::Bytes;
use clap::Args;

use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;
use crate::wire::ListTransactionsRequest;

/// Arguments of `txns`.
#[derive(Debug, Default, Args)]
pub struct TxnsArgs {
    /// Show this transaction's intents and waiting requests; exit code 1 if it has ended
    #[arg(value_parser = transaction_id)]
    pub id: Option<Bytes>,
}

fn transaction_id(text: &str) -> Result<Bytes, &'static str> {
    let id = hex::decode(text).ok().filter(|id| id.len() == 16);
    id.map(Bytes::from).ok_or("expected 32 hexadecimal digits, as kvctl txns prints them")
}

pub async fn run(context: &mut Context, args: TxnsArgs) -> Result<Exit> {
    let is_single = args.id.is_some();
    let filter = ListTransactionsRequest {
        id: args.id.unwrap_or_default(),
        keyspace: context.global.keyspace.clone().unwrap_or_default(),
        ..ListTransactionsRequest::default()
    };
    let list = context.client.list_transactions(filter);
    let list = context.wait_for("the transactions", list).await?;
    context.output.transactions(&list, is_single)?;
    context.output.flush()?;
    if list.more {
        context.explain("only the oldest transactions are listed");
    }
    let unreachable: Vec<_> = list.unreachable_shards.iter().map(u64::to_string).collect();
    if !unreachable.is_empty() {
        context.explain(format!("no leader reported for shards: {}", unreachable.join(", ")));
    } else if list.transactions.is_empty() {
        let such = if is_single { " such" } else { "" };
        context.explain(format!("no{such} transaction is prepared"));
    }
    Ok(match is_single && list.transactions.is_empty() {
        true if unreachable.is_empty() => Exit::No,
        true => Exit::Unavailable,
        false => Exit::Done,
    })
}
