//! Keyspaces: replication.
