//! Keyspaces: access.
