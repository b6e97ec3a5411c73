//! A shopping cart that stays writable in a partition, and a checkout that coordinates.

use bytes::Bytes;
use quorate_client::api::CrdtType;
use quorate_client::crdt::CausalSession;
use quorate_client::{Client, ClientConfig, Result};

/// Fills a cart, and returns its final content.
pub async fn shop(client: &Client) -> Result<Vec<Bytes>> {
    client.create_crdt_keyspace("baskets", CrdtType::Set).await?;
    let baskets = client.crdt("baskets").causal(&CausalSession::default());

    baskets.update("ada").add("milk").add("tea").copies(2).await?;
    baskets.remove("ada", "milk").await?;

    // The checkout must not miss a remove at another replica.
    baskets.seal("ada").await?;
    baskets.get("ada").members().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
    let client = Client::connect(ClientConfig::new(endpoints)?).await?;
    println!("{:?}", shop(&client).await?);
    Ok(())
}
