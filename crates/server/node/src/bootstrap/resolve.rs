//! DNS names that stand for several members, such as a headless service in `--join`.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces each name that has several addresses with all of them: its first may be a frozen node,
/// or this one. Other names stay as they are, and connecting reports why one does not resolve.
pub(super) async fn expand<F, A>(
    names: BTreeSet<String>,
    lookup: impl Fn(String) -> F,
) -> BTreeSet<String>
where
    F: Future<Output = io::Result<A>>,
    A: IntoIterator<Item = SocketAddr>,
{
    let found = join_all(names.iter().map(|name| timeout(LOOKUP_TIMEOUT, lookup(name.clone()))));
    let found = found.await;
    let each = names.into_iter().zip(found).flat_map(|(name, found)| {
        let addresses = found.ok().and_then(Result::ok).into_iter().flatten();
        let addresses: BTreeSet<_> = addresses.map(|address| address.to_string()).collect();
        if addresses.len() > 1 { addresses } else { BTreeSet::from([name]) }
    });
    each.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_with_several_addresses_counts_as_all_of_them() {
        let at = |host| SocketAddr::from(([127, 0, 0, host], 1));
        let lookup = |name: String| async move {
            match name.as_str() {
                "all:1" => Ok(vec![at(1), at(2)]),
                "one:1" => Ok(vec![at(3)]),
                "slow:1" => std::future::pending().await,
                _ => Err(io::Error::other("no record")),
            }
        };
        let names = ["all:1", "none:1", "one:1", "slow:1"].map(String::from).into();
        let expanded = Vec::from_iter(expand(names, lookup).await);
        assert_eq!(expanded, ["127.0.0.1:1", "127.0.0.2:1", "none:1", "one:1", "slow:1"]);
    }
}
