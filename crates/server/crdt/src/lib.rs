//! The data types and replication protocol of CRDT keyspaces.
