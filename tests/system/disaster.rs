//! Backups, restores and mirrors.

mod backups;
mod bank;
mod crdt;
mod interrupted;
mod modes;
mod restores;
mod revisions;
mod mirror;
mod service;
mod support;
mod transfer;
mod users;
mod fixture;
mod s3;
