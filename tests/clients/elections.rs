//! Locks and elects with the crate `etcd-client`. Usage: `etcd-elections ENDPOINT,...`

use etcd_client::{Client, Error, LockOptions, ProclaimOptions, ResignOptions};

const WORKERS: usize = 8;
const ROUNDS: usize = 10;

async fn read_log(client: &mut Client) -> Result<Vec<u8>, Error> {
    Ok(client.get("log", None).await?.kvs().iter().flat_map(|kv| kv.value().to_vec()).collect())
}

/// Appends without a compare, so only the lock keeps an append from being lost.
async fn append(mut client: Client) -> Result<(), Error> {
    let lease = client.lease_grant(600, None).await?.id();
    for _ in 0..ROUNDS {
        let lock = client.lock("job", Some(LockOptions::new().with_lease(lease))).await?;
        let log = read_log(&mut client).await?;
        client.put("log", [&log[..], b"x"].concat(), None).await?;
        client.unlock(lock.key()).await?;
    }
    Ok(())
}

async fn elect(mut client: Client) -> Result<(), Error> {
    let mut observer = client.observe("chief").await?;
    let mut observed = async || -> Result<Vec<u8>, Error> {
        Ok(observer.message().await?.expect("a response").kv().expect("a key").value().to_vec())
    };
    let lease = client.lease_grant(600, None).await?.id();
    let leader = client.campaign("chief", "first", lease).await?.take_leader().expect("a leader");
    assert_eq!((leader.lease(), observed().await?), (lease, b"first".into()));

    let (lease, mut rival) = (client.lease_grant(600, None).await?.id(), client.clone());
    let rival = tokio::spawn(async move { rival.campaign("chief", "third", lease).await });
    client.proclaim("second", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    assert_eq!(observed().await?, b"second");
    assert!(!rival.is_finished());
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    rival.await.expect("no panic")?;
    assert_eq!(observed().await?, b"third");
    assert_eq!(client.leader("chief").await?.kv().expect("a key").lease(), lease);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).expect("the endpoints");
    let mut client = Client::connect(Vec::from_iter(endpoints.split(',')), None).await?;
    for worker in [(); WORKERS].map(|()| tokio::spawn(append(client.clone()))) {
        worker.await.expect("no panic")?;
    }
    assert_eq!(read_log(&mut client).await?.len(), WORKERS * ROUNDS);
    elect(client).await
}
