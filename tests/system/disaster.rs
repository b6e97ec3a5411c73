//! Backups, restores and mirrors.
