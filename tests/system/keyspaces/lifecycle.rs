//! Keyspaces: lifecycle.
