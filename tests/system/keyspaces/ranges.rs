//! Keyspaces: ranges.
