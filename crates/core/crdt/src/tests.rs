//! Tests of the data types and log commands, without the replication protocol.

mod backup;
mod commands;
mod convergence;
mod queries;
mod site;
mod types;
mod validation;
