//! The storage through its public interface: contracts, crashes at every write, damage, space, and
//! readers.
#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod bad_pages;
mod collect_crash;
mod contract;
mod corpus;
mod database_damage;
mod layout;
mod log_crash;
mod log_damage;
mod log_reading;
mod log_space;
mod log_unneeded;
mod lost_writes;
mod model;
mod salvage;
mod sled_log;
mod state_contract;
mod state_crash;
mod state_damage;
mod state_deletions;
mod state_new_rows;
mod state_readers;
mod state_repair;
mod state_reshard;
mod state_summaries;
mod state_tables;
mod state_transactions;
mod state_values;
mod support;
mod unsynced;
mod value_files;
