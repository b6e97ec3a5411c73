//! One-shot and interactive transactions, and a key that expires.

use std::error::Error;
use std::time::Duration;

use quorate_client::txn::{self, CommitResponseExt};
use quorate_client::{Client, ClientConfig};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Moves an amount between two accounts. Returns false if the balance is too low.
pub async fn transfer(client: &Client, from: String, to: String, amount: i64) -> Result<bool> {
    let response = client
        .txn()
        .when(txn::key(from.clone()).number().ge(amount))
        .then(txn::increment(from, -amount))
        .then(txn::increment(to, amount))
        .await?;
    Ok(response.succeeded())
}

/// Reserves one of three seats for an hour. Returns the number of seats left.
pub async fn reserve(client: &Client, guest: &str) -> Result<usize> {
    let reservation = client.transact(|tx| async move {
        tx.put_with_ttl(format!("seat/{guest}"), "reserved", Duration::from_secs(3_600));
        let taken = tx.scan(txn::prefix("seat/")).await?.len();
        if taken > 3 {
            return Result::Err("sold out".into());
        }
        Ok(3 - taken)
    });
    Ok(reservation.timeout(Duration::from_secs(20)).await?.value)
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
    let client = Client::connect(ClientConfig::new(endpoints)?).await?;
    client.put("alice", "100").await?;
    println!("transferred: {}", transfer(&client, "alice".into(), "bob".into(), 30).await?);
    println!("seats left: {}", reserve(&client, "ada").await?);
    Ok(())
}
