//! Keyspaces: data.
