//! Keyspaces: tools.
