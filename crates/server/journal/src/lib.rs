//! Durable storage for CRDT updates that are not settled.
