//! Runs the replicas of CRDT keyspaces on a node.
