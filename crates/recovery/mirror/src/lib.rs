//! Replicates keyspaces to a standby cluster.
