//! Keyspaces: recovery.
