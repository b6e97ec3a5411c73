//! Keyspaces: placement.
