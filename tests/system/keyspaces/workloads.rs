//! Keyspaces: workloads.
