//! Checks that the configured endpoints belong to one cluster. Otherwise each request would reach
//! one of the clusters at random. Also records that another cluster has taken their place.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use quorate_proto::v1::{Failure, Reason};

use crate::attempt::AttemptError;
use crate::error::CLUSTER_FIELD;

/// The result of the check. A mismatch or a replacement is permanent.
#[derive(Debug, Default)]
pub(crate) struct ClusterCheck {
    mismatch: OnceLock<String>,
    replaced: OnceLock<AttemptError>,
}

impl ClusterCheck {
    /// Records the cluster of each endpoint that responded.
    pub fn record<'a>(&self, endpoints: impl IntoIterator<Item = (&'a str, &'a Bytes)>) {
        if let Some(message) = mismatch(endpoints) {
            // Log filters know this module by its former name.
            tracing::warn!(
                target: "quorate_client::clusters",
                why = message,
                "endpoints: cluster ids differ"
            );
            // Keep the first mismatch.
            let _ = self.mismatch.set(message);
        }
    }

    /// Records that an endpoint of the cluster `old` now leads to `new`, or to a cluster that does
    /// not tell this client its id.
    pub fn record_replacement(&self, address: &str, old: &Bytes, new: Option<&Bytes>) {
        self.replaced.get_or_init(|| {
            let old = short_id(old);
            let finding = match new.map(short_id) {
                Some(new) => format!("now belongs to cluster {new} instead of {old}"),
                None => format!("rejects the credentials that cluster {old} accepts"),
            };
            let message =
                format!("{address} {finding}, as after a rebuild or a switchover; connect again");
            tracing::warn!(why = message, "endpoints: the cluster was replaced");
            let failure = Failure::of(Reason::TokenForeign, message);
            AttemptError::from_failure(Failure { field: CLUSTER_FIELD.to_owned(), ..failure }, "")
        });
    }

    /// Fails if another cluster has replaced the client's.
    pub fn check_replacement(&self) -> Result<(), AttemptError> {
        self.replaced.get().cloned().map_or(Ok(()), Err)
    }

    /// Fails if the endpoints were found to belong to different clusters, or to a new one.
    pub fn check(&self) -> Result<(), AttemptError> {
        self.check_replacement()?;
        match self.mismatch.get() {
            Some(message) => Err(AttemptError::local(Reason::BadRequest, message.as_str())),
            None => Ok(()),
        }
    }
}

/// Lists the endpoints of each cluster, smallest group first. Returns `None` for a single cluster.
fn mismatch<'a>(endpoints: impl IntoIterator<Item = (&'a str, &'a Bytes)>) -> Option<String> {
    let mut clusters: BTreeMap<&Bytes, Vec<&str>> = BTreeMap::new();
    for (address, cluster) in endpoints {
        // A node that is still bootstrapping has no cluster id.
        if !cluster.is_empty() {
            clusters.entry(cluster).or_default().push(address);
        }
    }
    if clusters.len() < 2 {
        return None;
    }
    let mut groups: Vec<(&Bytes, Vec<&str>)> = clusters.into_iter().collect();
    groups.sort_by_key(|(_, addresses)| addresses.len());
    let describe = |(cluster, addresses): &(&Bytes, Vec<&str>)| {
        let verb = if addresses.len() == 1 { "belongs" } else { "belong" };
        format!("{} {verb} to cluster {}", addresses.join(" and "), short_id(cluster))
    };
    let groups: Vec<String> = groups.iter().map(describe).collect();
    Some(format!(
        "the endpoints belong to several clusters: {}; use the endpoints of only one cluster",
        groups.join(", but ")
    ))
}

/// Returns the first four bytes of a cluster id in hexadecimal.
fn short_id(cluster: &Bytes) -> String {
    hex::encode(&cluster[..cluster.len().min(4)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_cluster_is_named_first() {
        let (one, other) = (Bytes::from(vec![0xab; 16]), Bytes::from(vec![0x12; 16]));
        let forming = Bytes::new();
        assert_eq!(mismatch([("a:1", &one), ("b:1", &one), ("c:1", &forming)]), None);
        assert_eq!(
            mismatch([("a:1", &one), ("b:1", &other), ("c:1", &one)]).unwrap(),
            "the endpoints belong to several clusters: b:1 belongs to cluster 12121212, \
             but a:1 and \
             c:1 belong to cluster abababab; use the endpoints of only one cluster"
        );
    }
}
