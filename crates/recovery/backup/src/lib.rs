//! Creates and restores backups.
